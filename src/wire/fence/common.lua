-- Tokens are decimal strings, because converting a Lua number to a string keeps only 14 significant digits.
local function greater(a, b)
    return #a > #b or (#a == #b and a > b)
end

-- clock(seconds) returns this server's time plus the given number of seconds, in microseconds.
local has_time, time = pcall(redis.call, 'TIME')
if not has_time then
    return redis.error_reply('NOPERM a script may not call TIME on this server, and fencing tokens need it')
end
local function clock(seconds)
    return string.format('%d%06d', math.max(1, time[1] + seconds), time[2])
end

-- If the fence has expired or was lost, use the clock instead, and assume that the missing fence was no greater.
local fence = redis.call('GET', KEYS[2])
if fence and not string.find(fence, '^[1-9]%d*$') then
    return redis.error_reply('ERR the fence key does not contain a valid fencing token')
end
local floor, greatest = fence or clock(-60), fence or clock(0)
