"""Reads one call per line, and replies with one line. Uses only the redlock-py API."""

import faulthandler
import json
import sys
from concurrent.futures import ThreadPoolExecutor

import redis

from redlock import Redlock

faulthandler.dump_traceback_later(100, exit=True)
TTL_MS = 200_000  # longer than the program can run, so a missing key was released
port, attempts, max_connections = json.loads(sys.argv[1])
options = {"host": "127.0.0.1", "port": port, "socket_timeout": 10, "socket_connect_timeout": 10}
if max_connections:
    client = redis.Redis(connection_pool=redis.BlockingConnectionPool(max_connections=max_connections, **options))
else:
    client = redis.RedisCluster(**options)
dlm, held = Redlock([client], attempts, 0.2), {}


def lock(name):
    if granted := dlm.lock(name, TTL_MS):
        held[name] = granted
    return bool(granted)


def unlock(name):
    dlm.unlock(held.pop(name))


def job(name):
    if granted := lock(name):
        unlock(name)
    return granted


def count_failures(names, threads=1):
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(job, names)).count(False)


def read(names):
    for name in names:
        client.get(name)


print("null", flush=True)
for line in sys.stdin:
    function, *arguments = json.loads(line)
    print(json.dumps(globals()[function](*arguments)), flush=True)
