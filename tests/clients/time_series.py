"""redis-py's time series commands against the server at argv[1], on RESP2 and RESP3."""

import sys

import redis

for protocol in (2, 3):
    r = redis.Redis(port=int(sys.argv[1]), protocol=protocol, decode_responses=True, socket_timeout=60)
    r.flushall()
    ts = r.ts()
    assert ts.create("a", labels={"room": "1"}) and ts.create("b") and ts.alter("b", retention_msecs=99)
    assert ts.createrule("a", "b", "sum", 10)
    assert ts.madd([("a", 1, 0.5), ("a", 2, 2)]) == [1, 2]
    assert ts.add("a", 2, 1, on_duplicate="sum") == 2 and ts.incrby("a", 1, timestamp=10) == 10
    assert list(ts.get("b")) == [0, 3.5] and list(ts.get("b", latest=True)) == [10, 4]
    assert [list(row) for row in ts.revrange("a", "-", 5)] == [[2, 3], [1, 0.5]]
    assert list(ts.queryindex(["room=1"])) == ["a"] and len(ts.mget(["room=1"], with_labels=True)) == 1
    assert len(ts.mrange("-", "+", ["room=1"], groupby="room", reduce="max")) == 1
    assert ts.info("a")["labels"] == {"room": "1"}
    assert ts.deleterule("a", "b") and ts.delete("a", 0, 5) == 2
