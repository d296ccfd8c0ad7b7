-- KEYS: the lock, the sorted set of its readers, and its gate if the action depends on that.
-- ARGV: the action, the caller's key, a TTL, and how long the caller has waited. All times are in milliseconds.
--
-- join   Adds a reader, unless a writer holds the lock or the gate stops the reader. Replies OK or nil, as SET NX does.
-- renew  Moves the deadline of a reader forward. Replies as read does.
-- leave  Removes a reader, and the lock if no reader is left. Replies 1, or 0 if the caller was no reader.
-- read   Replies with the caller's key if it is a reader, with the writer's key if a writer holds the lock, or nil.
-- list   Replies with the key of each reader and its time left, or with the writer's key.
-- close  Sets or refreshes the gate, unless a writer that has waited longer has set it. Replies OK or nil.
-- open   Removes the gate if the caller has set it. Replies 1 or 0.
local lock, readers, gate = KEYS[1], KEYS[2], KEYS[3]
local action, key, ttl, waited = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
local call, marker = redis.call, 'redlock/readers::rlshared'

-- The gate says how long its writer will have waited when the gate expires.
local age, owner = string.match(gate and call('get', gate) or '', '^(%d+):(.*)')
local is_gated = age and age - call('pttl', gate) >= waited
if action == 'close' then
    local value = string.format('%.0f:%s', waited + ttl, key)
    return (owner == key or not is_gated) and call('set', gate, value, 'px', ARGV[3])
elseif action == 'open' then
    return owner == key and call('del', gate) or 0
end

local found = call('get', lock)
local is_taken = found and found ~= marker
if is_taken and action == 'leave' then
    call('del', readers)
    return 0
elseif is_taken then
    return action ~= 'join' and found
end

-- The lock expires with the last deadline. So that deadline, less the lock's TTL, is the present time.
if not found then call('del', readers) end
local top = call('zrange', readers, -2, -1, 'withscores')
local before = tonumber(top[#top])
local now = before and before - call('pttl', lock) or 0
local deadline = tonumber(call('zscore', readers, key)) or 0
local is_reader = before and deadline > now
if action == 'read' then
    return is_reader and key
elseif action == 'list' then
    local list = call('zrange', readers, 0, -1, 'withscores')
    for index = 2, #list, 2 do list[index] = list[index] - now end
    return list
elseif not is_reader and (action == 'renew' or is_gated) then
    return false
end

-- The actions join, renew and leave remain. `last` is the last deadline after the action.
local is_leaving = action == 'leave'
deadline = math.max(deadline, now + ttl)
local last = tonumber(top[top[#top - 1] == key and #top - 2 or #top]) or 0
if not is_leaving then last = math.max(last, deadline) end
if last > now then
    local left = string.format('%.0f', last - now)
    if is_leaving then call('zrem', readers, key) end
    if action == 'renew' then call('pexpire', readers, left) end
    if last ~= before then call('set', lock, marker, 'px', left) end
    if not is_leaving then call('zadd', readers, deadline, key) end
    call('zremrangebyscore', readers, '-inf', now)
    call('pexpire', readers, left)
else
    call('del', lock, readers)
end
return is_leaving and (is_reader and 1 or 0) or action == 'join' and {ok = 'OK'} or key
