"""redis-py's clients for sketches against the server at argv[1], on RESP2 and RESP3."""

import bisect
import math
import random
import sys

import redis


def check(seen, wanted):
    if seen != wanted:
        raise AssertionError(f"{seen!r} instead of {wanted!r}")


def check_equal(r, first, second):
    check(*r.execute_command("DEBUG", "DIGEST-VALUE", first, second))


def check_restore(r, key):
    r.restore("restored", 0, r.dump(key), replace=True)
    check_equal(r, key, "restored")


def cuckoo(r):
    cf, items = r.cf(), [f"item{n}" for n in range(600)]
    check(cf.create("cf", 100, expansion=2, bucket_size=3, max_iterations=9), True)
    check([cf.add("cf", "a"), cf.addnx("cf", "a"), cf.count("cf", "a")], [1, 0, 1])
    check([cf.exists("cf", "a"), cf.insertnx("cf", ["a", "b"])], [1, [0, 1]])
    check([cf.insert("cf", items), cf.info("cf").filterNum], [[1] * 600, 3])
    at, data = cf.scandump("cf", 0)
    while at:
        cf.loadchunk("chunks", at, data)
        at, data = cf.scandump("cf", at)
    check_equal(r, "cf", "chunks")
    # Deletes drop sub-filters and their pages, and lose no other item.
    check([cf.delete("cf", item) for item in items[40:]], [1] * 560)
    check([cf.mexists("cf", *items[:40]), cf.info("cf").filterNum], [[1] * 40, 1])
    check_restore(r, "cf")
    # RedisBloom needs as many sub-filters, so the relocations are the same.
    for bucket_size, filters in ((1, 18), (2, 17)):
        cf.create(f"cf{bucket_size}", 64, bucket_size=bucket_size)
        cf.insert(f"cf{bucket_size}", range(1000))
        check(cf.info(f"cf{bucket_size}").filterNum, filters)


def count_min(r):
    cms, keys = r.cms(), [f"cms{n}" for n in range(4)]
    check(cms.initbyprob("sum", 0.001, 0.01), True)
    for key in keys:
        check(cms.initbydim(key, 2000, 7), True)
        check(cms.incrby(key, ["all", key], [1, 5]), [1, 5])
    check(cms.merge("sum", 4, keys, [0, 1, 2, 3]), True)
    check([cms.query("sum", "all", *keys), cms.info("sum").count], [[6, 0, 5, 10, 15], 36])
    check_restore(r, "sum")
    too_many = r.pipeline().execute_command("CMS.MERGE", "sum", 2001, *["sum"] * 2001)
    check(str(too_many.execute(raise_on_error=False)[0]), "too many source keys")


def top_k(r, rng):
    top = r.topk()
    items = rng.choices(range(500), [1 / (n + 1) for n in range(500)], k=4000)
    check([top.reserve("top", 12, 50, 4, 0.9), top.info("top").k], [True, 12])
    check([top.incrby("top", ["a"], [3]), top.list("top", withcount=True)], [[None], [b"a", 3]])
    top.add("top", *items)
    check([top.list("top")[:3], top.query("top", 0, "a")], [[b"0", b"1", b"2"], [1, 0]])
    # A copy draws the same random numbers.
    check_restore(r, "top")
    check(top.add("top", *items[:500]), top.add("restored", *items[:500]))
    check_equal(r, "top", "restored")


def top_k_decay(r, rng):
    """A large increment decays a count as much as that many single occurrences, on average."""
    for decay, count, amount in ((0.9, 10, 1), (0.9, 50, 500), (0.99, 200, 400), (0.999, 900, 500)):
        pipe, expected = r.pipeline(transaction=False), 0
        pipe.delete("one").execute_command("TOPK.RESERVE", "one", 1, 1, 1, decay).execute()
        left, seen = 0, 0
        for _ in range(100):
            pipe.execute_command("TOPK.INCRBY", "one", "a", count - left, "b", amount)
            [left] = pipe.execute_command("TOPK.COUNT", "one", "a").execute()[1]
            model = count
            for _ in range(amount):
                model -= rng.random() < decay**model
            seen, expected = seen + count - left, expected + count - model
        check((decay, seen, abs(seen - expected) < 5 * math.sqrt(expected)), (decay, seen, True))


def t_digest(r, rng):
    td = r.tdigest()
    check(td.create("td", 100), True)
    td.add("td", [4, 1, 3, 2])
    check([float(td.min("td")), float(td.max("td"))], [1, 4])
    check([td.rank("td", 2), td.revrank("td", 2)], [[1], [2]])
    check([float(x) for x in td.byrank("td", 1) + td.byrevrank("td", 1)], [2, 3])
    check(float(td.trimmed_mean("td", 0.25, 0.75)), 2.5)
    skewed = [rng.lognormvariate(0, 2) for _ in range(10_000)]
    ordered = sorted(skewed)
    for values in (skewed, ordered):
        td.reset("td")
        td.add("td", values[:-9])
        td.add("td", values[-9:])
        check_restore(r, "td")
        td.merge("both", 2, "td", "restored", override=True)
        check(td.info("both").merged_weight, 20_000)
        for q in (0.001, 0.01, 0.25, 0.5, 0.9, 0.99, 0.999):
            for key in ("td", "both"):
                rank = bisect.bisect(ordered, float(td.quantile(key, q)[0]))
                share = float(td.cdf(key, ordered[int(q * 10_000)])[0])
                error = max(abs(rank / 10_000 - q), abs(share - q))
                check((q, error < 0.02 * math.sqrt(q * (1 - q))), (q, True))


for protocol in (2, 3):
    r = redis.Redis(port=int(sys.argv[1]), protocol=protocol, legacy_responses=False, socket_timeout=60)
    r.flushall()
    cuckoo(r)
    count_min(r)
    top_k(r, random.Random(protocol))
    t_digest(r, random.Random(protocol))
top_k_decay(r, random.Random(1))
fast = set(map(redis.utils.str_if_bytes, r.acl_cat("fast")))
check([name in fast for name in ("cf.reserve", "bf.card", "cf.add")], [True, True, False])
