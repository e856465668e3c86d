"""redis-py's clients for JSON and Bloom filters against the server at argv[1]: each of their calls, on RESP2 and RESP3."""

import sys

import redis
from redis.commands.json.path import Path


def check(seen, wanted):
    if seen != wanted:
        raise AssertionError(f"{seen!r} instead of {wanted!r}")


def fails(text, act):
    try:
        act()
    except redis.ResponseError as error:
        check(text in str(error), True)
    else:
        raise AssertionError(f"no error {text!r}")


def whole(j):
    user = {"name": "Ada", "born": 1815, "works": ["notes"], "alive": False, "score": 2.5, "none": None}
    check(j.set("user", Path.root_path(), user), True)
    check(j.get("user"), user)
    check(j.get("user", "$.name"), ["Ada"])
    check(j.get("user", "name", "born"), {"name": "Ada", "born": 1815})
    check(j.get("nobody"), None)
    check(j.set("user", "$.name", "Ada L.", xx=True), True)
    check(j.set("user", "$.name", "Eva", nx=True), None)
    check(j.mset([("a", "$", {"x": 1}), ("b", "$", {"x": [2]})]), True)
    check(j.mget(["a", "b", "nobody"], "$.x"), [[1], [[2]], None])
    check(j.merge("user", "$", {"none": None, "lives": {"in": "London"}}), True)
    check(j.get("user", "$.lives.in"), ["London"])
    check(j.objkeys("user", "$"), [["name", "born", "works", "alive", "score", "lives"]])
    check(j.objlen("user", "$"), [6])
    check(j.type("user", "$.works") in (["array"], [["array"]]), True)
    check(j.delete("user", "$.lives"), 1)
    check(j.forget("b"), 1)
    check(j.get("b"), None)


def parts(j):
    check(j.numincrby("user", "$.born", 1), [1816])
    check(j.nummultby("user", "$.score", 2), [5.0])
    check(j.strappend("user", "!", "$.name"), [7])
    check(j.strlen("user", "$.name"), [7])
    check(j.toggle("user", "$.alive"), [1])
    check(j.arrappend("user", "$.works", "engine", {"year": 1843}), [3])
    check(j.arrinsert("user", "$.works", 0, "first"), [4])
    check(j.arrindex("user", "$.works", "engine"), [2])
    check(j.arrlen("user", "$.works"), [4])
    check(j.arrpop("user", "$.works"), ['{"year":1843}'])
    check(j.arrtrim("user", "$.works", 0, 1), [2])
    check(j.get("user", "$.works[*]"), ["first", "notes"])
    check(j.clear("user", "$.works"), 1)
    check(j.resp("a", "$.x"), [1])
    check(j.debug("MEMORY", "a") > 0, True)
    fails("new objects must be created at the root", lambda: j.set("new", "$.a", 1))


def search(j):
    books = [{"title": f"Book {nth}", "price": nth * 2.5, "tags": ["a", "b"][: nth % 3]} for nth in range(20)]
    check(j.set("shop", "$", {"books": books}), True)
    check(j.get("shop", "$.books[?(@.price<5)].title"), ["Book 0", "Book 1"])
    check(j.get("shop", '$..books[?(@.title=="Book 7")].price'), [17.5])
    check(j.get("shop", "$.books[-1:].title"), ["Book 19"])
    check(j.get("shop", '$.books[?(@.title=~"1[0-2]$")].title'), ["Book 10", "Book 11", "Book 12"])


def pipeline(r):
    pipe = r.json().pipeline()
    pipe.set("p", "$", {"n": 0})
    for _ in range(50):
        pipe.numincrby("p", "$.n", 1)
    pipe.get("p")
    check(pipe.execute()[-1], {"n": 50})


def filters(r):
    b = r.bf()
    check(b.create("seen", 0.01, 1000), True)
    check(b.add("seen", "a"), 1)
    check(b.madd("seen", "a", "b"), [0, 1])
    check(b.insert("new", ["a"], capacity=50, error=0.001), [1])
    check(b.mexists("seen", "a", "b", "c"), [1, 1, 0])
    check(b.card("seen"), 2)
    check(bool(b.info("seen")), True)
    at = 0
    while True:
        at, data = b.scandump("seen", at)
        if at == 0:
            break
        b.loadchunk("copy", at, data)
    check(b.mexists("copy", "a", "b", "c"), [1, 1, 0])


def main():
    for protocol in (2, 3):
        r = redis.Redis(
            port=int(sys.argv[1]), protocol=protocol, decode_responses=True, socket_timeout=60
        )
        r.flushall()
        whole(r.json())
        parts(r.json())
        search(r.json())
        pipeline(r)
        filters(redis.Redis(port=int(sys.argv[1]), protocol=protocol, socket_timeout=60))
        check(r.type("user"), "ReJSON-RL")
        check([module["name"] for module in r.module_list()], ["ReJSON", "bf", "vectorset", "timeseries", "search"])


main()
