"""redis-py's vector set commands against the server at argv[1], on RESP2 and RESP3."""

import struct
import sys

import redis
from redis.commands.vectorset.commands import QuantizationOptions

for protocol in (2, 3):
    r = redis.Redis(port=int(sys.argv[1]), protocol=protocol, decode_responses=True, socket_timeout=60)
    r.flushall()
    v, exact = r.vset(), {"quantization": QuantizationOptions.NOQUANT, "numlinks": 8}
    for seen, wanted in [
        (v.vadd("v", [2, 0], "east", attributes={"city": "Zürich"}, cas=True, **exact), 1),
        (v.vadd("v", struct.pack("<2f", 0, 1), "north", ef=50, **exact), 1),
        (v.vadd("less", [1, 2, 3], "one", reduce_dim=2), 1),
        ((v.vcard("v"), v.vdim("less"), v.vinfo("v")["hnsw-m"]), (2, 2, 8)),
        (v.vsim("v", "east", with_scores=True), {"east": 1, "north": 0.5}),
        (v.vsim("v", [0, 1], filter='.city == "Zürich"', with_attribs=True), {"east": {"city": "Zürich"}}),
        (v.vemb("v", "east"), [2, 0]),
        (v.vemb("v", "east", raw=True)["l2"], 2),
        (v.vlinks("v", "east", with_scores=True), [{"north": 0.5}]),
        ((v.vsetattr("v", "north", {"n": 1}), v.vgetattr("v", "north")), (1, {"n": 1})),
        (v.vrange("v", "(east", "+"), ["north"]),
        ((v.vrem("v", "east"), v.vrandmember("v", -2)), (1, ["north", "north"])),
    ]:
        assert seen == wanted, (protocol, seen, wanted)
