"""Check a fencing token on Redis, with a redis-py client."""

# The script handles tokens as decimal strings. Lua numbers are precise enough to compare tokens, but can lose the last
# digits when converted back to strings.
GUARDED_SET = """
    -- KEYS: the data key, the fence key. ARGV: the value, the token.
    local fence, token = redis.call('GET', KEYS[2]) or '0', ARGV[2]
    if #fence > #token or (#fence == #token and fence > token) then
        return 0
    end
    redis.call('SET', KEYS[2], token)
    redis.call('SET', KEYS[1], ARGV[1])
    return 1"""


def write_to_redis(client, name, body, token):
    key = f"document:{{{name}}}"  # must differ from the lock name
    if not client.eval(GUARDED_SET, 2, key, f"{key}:fence", body, token):
        raise LookupError(f"{name} was written by a later holder")
