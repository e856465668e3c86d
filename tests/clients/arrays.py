"""redis-py's array commands against the server at argv[1], on RESP2 and RESP3."""

import sys

import redis
from redis.commands.core import ArrayAggregateOperations, ArrayPredicateType

for protocol in (2, 3):
    r = redis.Redis(port=int(sys.argv[1]), protocol=protocol, decode_responses=True, socket_timeout=60)
    r.flushall()
    words = [(ArrayPredicateType.RE, "^r.d$"), (ArrayPredicateType.GLOB, "f*")]
    for seen, wanted in [
        (r.arset("a", 1, "Red", 7, 2.5), 3),
        (r.armset("a", {2: 8, 10**12: "far"}), 1),
        (r.arget("a", 2), "8"),
        (r.armget("a", 0, 1), [None, "Red"]),
        (r.argetrange("a", 4, 2), [None, "2.5", "8"]),
        (r.arscan("a", 3, 2**63, limit=5), [[3, "2.5"], [10**12, "far"]]),
        (r.argrep("a", 0, 2**63, words, nocase=True), [1, 10**12]),
        (r.arop("a", 0, 9, ArrayAggregateOperations.SUM), "10.5"),
        ((r.arlen("a"), r.arcount("a")), (10**12 + 1, 4)),
        (r.arinfo("a", full=True)["count"], 4),
        ((r.arseek("a", 20), r.arinsert("a", "x", "y"), r.arnext("a")), (1, 21, 22)),
        ((r.ardel("a", 0, 1), r.ardelrange("a", (0, 2**63)), r.exists("a")), (1, 5, 0)),
        (r.arring("ring", 3, *"abcd"), 0),
        (r.arlastitems("ring", 5, rev=True), ["d", "c", "b"]),
    ]:
        assert seen == wanted, f"{seen!r} instead of {wanted!r}"
