-- KEYS: the lock, the sorted set of readers, and the gate if the action uses it.
-- ARGV: the action, the caller's lock value, a TTL, and how long the caller has waited. All times are in milliseconds.
--
-- join   Adds a reader, unless a writer holds the lock or the gate blocks the reader. Replies OK or nil, like SET NX.
-- renew  Extends a reader's deadline. Replies like `read`.
-- leave  Removes a reader, and the lock if no reader is left. Replies 1, or 0 if the caller was not a reader.
-- read   Replies with the caller's value if the caller is a reader, the writer's if a writer holds the lock, or nil.
-- list   Replies with the value and remaining time of the next 1,000 readers and of any with the same deadline, and then
--        with the last deadline. Instead of a TTL, it takes the previous page's last deadline. If a writer holds the lock,
--        it replies with that lock's remaining time and then its value. If nobody does, it replies nil.
-- close  Sets or refreshes the gate, unless it belongs to a writer that has waited at least as long. Replies OK or nil.
-- open   Removes the gate if it belongs to the caller. Replies 1 or 0.
local lock, readers, gate = KEYS[1], KEYS[2], KEYS[3]
local action, lock_value, ttl, waited = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
local call, marker = redis.call, 'redlock/readers::rlshared'

-- The gate stores how long its writer will have waited when the gate expires.
local age, owner = string.match(gate and call('get', gate) or '', '^(%d+):(.*)')
local is_gated = age and age - call('pttl', gate) >= waited
if action == 'close' then
    local value = string.format('%.0f:%s', waited + ttl, lock_value)
    return (owner == lock_value or not is_gated) and call('set', gate, value, 'px', ARGV[3])
elseif action == 'open' then
    return owner == lock_value and call('del', gate) or 0
end

local found = call('get', lock)
local is_taken = found and found ~= marker
if is_taken and action == 'leave' then
    call('del', readers)
    return 0
elseif is_taken then
    local writer = string.sub(found, 1, #lock_value + 900) -- the key may hold data of any size
    if action == 'list' then return {call('pttl', lock), writer} end
    return action ~= 'join' and writer
end

local top = call('zrange', readers, -2, -1, 'withscores')
-- Delete only if there are stale readers: after any DEL, a server that is out of memory would let the script write.
if not found and #top > 0 then
    call('del', readers)
    top = {}
end

-- The lock expires at the latest deadline, so that deadline minus the lock's TTL is the current time.
local before = tonumber(top[#top])
local now = before and before - call('pttl', lock) or 0
local deadline = tonumber(call('zscore', readers, lock_value)) or 0
local is_reader = before and deadline > now
if action == 'read' or action == 'list' and not found then
    return is_reader and lock_value
elseif action == 'list' then
    -- A renewal only moves a reader to a later deadline, so paging by deadline misses none.
    local first = call('zcount', readers, '-inf', math.max(ttl, now))
    local limit = call('zrange', readers, first + 999, first + 999, 'withscores')[2]
    local list = call('zrange', readers, first, limit and call('zcount', readers, '-inf', limit) - 1 or -1, 'withscores')
    for index = 2, #list, 2 do list[index] = list[index] - now end
    list[#list + 1] = tonumber(limit)
    return list
elseif not is_reader and (action == 'renew' or is_gated) then
    return false
end

-- Only join, renew and leave reach this point. `last` is the latest deadline after the action.
local is_leaving = action == 'leave'
deadline = math.max(deadline, now + ttl)
local last = tonumber(top[top[#top - 1] == lock_value and #top - 2 or #top]) or 0
if not is_leaving then last = math.max(last, deadline) end
if last > now then
    local left = string.format('%.0f', last - now)
    if is_leaving then call('zrem', readers, lock_value) end
    if action == 'renew' then call('pexpire', readers, left) end
    if last ~= before then call('set', lock, marker, 'px', left) end
    if not is_leaving then call('zadd', readers, deadline, lock_value) end
    call('zremrangebyscore', readers, '-inf', now)
    call('pexpire', readers, left)
else
    call('del', lock, readers)
end
return is_leaving and (is_reader and 1 or 0) or action == 'join' and {ok = 'OK'} or lock_value
