"""The client-side cache of redis-py: the server at argv[1] tells it of every change by others."""

import sys
import threading
import time

import redis
from redis.cache import CacheConfig

PATIENCE = 60
SLOW_INCREMENT = """
redis.call('INCR', KEYS[1])
for i = 1, 3e5 do end
return redis.call('INCR', KEYS[1])
"""


def check(seen, wanted):
    if seen != wanted:
        raise AssertionError(f"{seen!r} instead of {wanted!r}")


def main(port):
    writer = redis.Redis(port=port, socket_timeout=60)
    reader = redis.Redis(
        port=port, protocol=3, cache_config=CacheConfig(), decode_responses=True, socket_timeout=60
    )

    def reads():
        return writer.info("commandstats")["cmdstat_get"]["calls"]

    def sees(key, value):
        """The reader has a copy of the old value. It must see the new one soon."""
        until = time.monotonic() + PATIENCE
        while (seen := reader.get(key)) != value:
            if time.monotonic() > until:
                raise AssertionError(f"{key} is still {seen}, not {value}")
            time.sleep(0.001)

    print("reads without the server")
    writer.set("key", "old")
    sees("key", "old")
    before = reads()
    check([reader.get("key") for _ in range(100)], ["old"] * 100)
    check(reads(), before)

    print("each way to change a key")
    for change, value in [
        (lambda: writer.set("key", "new"), "new"),
        (lambda: writer.append("key", "er"), "newer"),
        (lambda: writer.delete("key"), None),
        (lambda: writer.pipeline().set("key", 1).incr("key").execute(), "2"),
        (lambda: writer.eval("redis.call('SET', KEYS[1], 'script')", 1, "key"), "script"),
        (lambda: writer.set("key", "brief", px=50), None),
        (lambda: writer.set("key", "last"), "last"),
        (lambda: writer.flushall(), None),
    ]:
        change()
        sees("key", value)

    print("many changes of many keys")
    for i in range(1000):
        writer.set(f"key:{i % 20}", i)
        sees(f"key:{i % 20}", str(i))

    print("long transactions beside slow scripts")
    names = [f"name:{i}" for i in range(300)]
    writer.mset({"even": 0, **{name: name for name in names}})
    scripts = threading.Thread(
        target=lambda: [writer.eval(SLOW_INCREMENT, 1, "even") for _ in range(100)]
    )
    scripts.start()
    rounds = 0
    while rounds < 5 or scripts.is_alive():
        rounds += 1
        check(int(reader.get("even")) % 2, 0)
        # Its own write and the scripts invalidate cached keys while the transaction runs.
        transaction = reader.pipeline().set("key", rounds)
        for name in names:
            transaction.get(name)
        check(transaction.execute(), [True, *names])
        sees("key", str(rounds))
    sees("even", "200")


main(int(sys.argv[1]))
