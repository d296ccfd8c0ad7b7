-- Tokens are decimal strings: a Lua number that is written out again loses digits from the fifteenth on.
local function greater(a, b)
    return #a > #b or (#a == #b and a > b)
end

-- What this server's clock will show after this number of seconds, in microseconds.
local has_time, time = pcall(redis.call, 'TIME')
if not has_time then
    return redis.error_reply('NOPERM a script may not call TIME on this server, and fencing tokens need it')
end
local function clock(seconds)
    return string.format('%d%06d', math.max(1, time[1] + seconds), time[2])
end

-- Where there is no fence, since it has expired or was lost, the clock takes its place: the fence was not greater than
-- that.
local fence = redis.call('GET', KEYS[2])
if fence and not string.find(fence, '^[1-9]%d*$') then
    return redis.error_reply('ERR the fence key does not contain a valid fencing token')
end
local floor, greatest = fence or clock(-60), fence or clock(0)
