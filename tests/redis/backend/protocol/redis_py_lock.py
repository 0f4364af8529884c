"""Runs one method of a redis-py Lock per input line. Arguments: the server URL and the lock name."""

import sys

import redis
from redis.lock import Lock

lock: Lock = redis.Redis.from_url(sys.argv[1]).lock(sys.argv[2], blocking_timeout=30)
for line in sys.stdin:
    if line.strip() == "release":
        lock.release()
    elif not lock.acquire():
        sys.exit("redis-py timed out waiting for the lock")
    print("ok", flush=True)
