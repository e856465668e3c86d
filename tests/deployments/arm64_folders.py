"""Passes data folders between a server for x86-64 and one for arm64. arm64.sh runs it.

    arm64_folders.py SCRATCH X86_PROGRAM ARM64_COMMAND...
"""
import contextlib
import pathlib
import signal
import struct
import subprocess
import sys
import time

import redis

SCRATCH = pathlib.Path(sys.argv[1])
PROGRAMS = {"x86_64": sys.argv[2:3], "aarch64": sys.argv[3:]}
SHARDS = 3
TIMEOUT_S = 300
# Collections in one record, and in many.
LENGTHS = (3, 200)
# By type: the command that creates the key `k`, the one that adds element `n`, and a read. Reads
# look elements up, because a digest does not show that both architectures hash them alike.
TYPES = {
    "string": ("SET {k} é EX 86400", "APPEND {k} {n}", "PEXPIRETIME {k}"),
    "list": (None, "RPUSH {k} é{n}", "LRANGE {k} 0 -1"),
    "set": (None, "SADD {k} é{n}", "SMISMEMBER {k} é1 é150 other"),
    "hash": ("HSETEX {k} EX 86400 FIELDS 1 f v", "HSET {k} é{n} {n}", "HMGET {k} f é1 é150"),
    "zset": (None, "ZADD {k} -{n}.1 é{n}", "ZMSCORE {k} é1 é150"),
    "stream": ("XGROUP CREATE {k} group 0 MKSTREAM", "XADD {k} * f {n}", "XRANGE {k} - +"),
    "array": (None, "ARSET {k} {n}0 é{n}", "ARSCAN {k} 0 99999"),
    "vectorset": (None, "VADD {k} VALUES 3 -{n} 50 7 é{n}", "VEMB {k} é1"),
    "ReJSON-RL": ("JSON.SET {k} $ {{}}", 'JSON.SET {k} $.f{n} [-{n}.5,"é"]', "JSON.GET {k} $.f1"),
    "MBbloom--": (None, "BF.ADD {k} é{n}", "BF.MEXISTS {k} é1 é150 other"),
    "MBbloomCF": (None, "CF.ADD {k} é{n}", "CF.MEXISTS {k} é1 é150 other"),
    "CMSk-TYPE": ("CMS.INITBYDIM {k} 200 4", "CMS.INCRBY {k} é{n} 7", "CMS.QUERY {k} é1 é150"),
    "TopK-TYPE": ("TOPK.RESERVE {k} 5 200 4 0.9", "TOPK.ADD {k} é{n}", "TOPK.COUNT {k} é1 é150"),
    "TDIS-TYPE": ("TDIGEST.CREATE {k}", "TDIGEST.ADD {k} {n}.1", "TDIGEST.QUANTILE {k} 0.3 0.9"),
    "TSDB-TYPE": (None, "TS.ADD {k} {n} -{n}.1", "TS.RANGE {k} - +"),
}
INDEX = (
    "FT.CREATE index PREFIX 1 doc: SCHEMA text TEXT n NUMERIC "
    "v VECTOR HNSW 6 TYPE FLOAT32 DIM 20 DISTANCE_METRIC L2"
)
LIBRARY = """#!lua name=library
redis.register_function('fetch', function(keys)
  return {redis.call('MGET', unpack(keys)), pcall(error, 'caught')}
end)"""


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


@contextlib.contextmanager
def server(machine, folder, stop_signal):
    """Yields a function that sends a command: words in one string, then further arguments."""
    socket, log = SCRATCH / "socket", SCRATCH / "log"
    options = f"--shards {SHARDS} --port 0 --admin-port 0 --enable-debug-command yes"
    command = [*PROGRAMS[machine], "--dir", folder, "--unixsocket", socket, *options.split()]
    client = redis.Redis(unix_socket_path=str(socket), socket_timeout=TIMEOUT_S)
    client.response_callbacks.clear()

    def call(words, *arguments):
        return client.execute_command(*words.split(), *arguments)

    def is_loaded():
        assert process.poll() is None, "the server has exited"
        with contextlib.suppress(redis.ConnectionError):
            return b"\nloading:0" in call("INFO persistence")

    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        wait_until("the data is loaded", is_loaded)
        assert f" {machine}\r\n" in call("INFO server").decode()
        assert "does not fit the pool" not in log.read_text(), "a checkpoint was rejected"
        yield call
        process.send_signal(stop_signal)
        is_orderly = stop_signal == signal.SIGTERM
        assert process.wait(TIMEOUT_S) == (0 if is_orderly else -stop_signal)
        assert not is_orderly or len(list(folder.glob("*.checkpoint"))) == SHARDS
    except BaseException:
        print(log.read_text(), file=sys.stderr)
        raise
    finally:
        process.kill()
        process.wait()


def vector(n):
    return struct.pack("<20f", *range(n, n + 20))


def write(call, step):
    """Creates all keys in step 0, and extends them in each later one."""
    if step == 0:
        call(INDEX)
        call("FUNCTION LOAD", LIBRARY)
    for name, (create, add, _) in TYPES.items():
        for length in LENGTHS:
            key = f"{name}:{length}"
            if create and step == 0:
                call(create.format(k=key))
            for n in range(length) if step == 0 else [length + step]:
                call(add.format(k=key, n=n))
            assert call("TYPE", key) == name.encode()
    for n in range(step * 20, step * 20 + 20):
        call(f"HSET doc:{n} text cafés n {n} v", vector(n))
        call("MSET", *(word for at in range(50) for word in (f"é{n * 50 + at}", at)))
        call("PFADD distinct", n)
    assert call(f"DEL é{step}") == 1


def read(call):
    def is_indexed():
        info = call("FT.INFO index")
        return int(info[info.index(b"indexing") + 1]) == 0

    wait_until("the index is complete", is_indexed)
    lines = [row[2].format(k=f"{name}:{n}") for name, row in TYPES.items() for n in LENGTHS]
    lines += ["PFCOUNT distinct", "FCALL fetch 4 é10 é11 é12 é13", "DBSIZE", "DEBUG DIGEST"]
    lines += ["FT.SEARCH index cafés SORTBY n DESC NOCONTENT"]
    replies = {line: call(line) for line in lines}
    replies["MGET"] = call("MGET", *(f"é{n}" for n in range(5000)))
    options = "SORTBY d RETURN 1 d DIALECT 2 PARAMS 2 q".split()
    replies["KNN"] = call("FT.SEARCH index", "*=>[KNN 3 @v $q AS d]", *options, vector(0))
    assert replies["KNN"][1::2] == [b"doc:0", b"doc:1", b"doc:2"]
    assert int(replies["DEBUG DIGEST"], 16) != 0
    return replies


def alternate(machines):
    """Each server must read what the last one has left, and then changes it. So it starts from a
    log alone, from a checkpoint, and from a checkpoint with a log after it."""
    folder = SCRATCH / machines[0]
    folder.mkdir()
    expected, origin = {}, None
    for step, stop_signal in enumerate([signal.SIGKILL, signal.SIGTERM] * 2):
        machine = machines[step % 2]
        with server(machine, folder, stop_signal) as call:
            if origin:
                for line, reply in read(call).items():
                    assert reply == expected[line], (machine, origin, line, reply, expected[line])
                print(f"passed: {machine} has the {expected['DBSIZE']} keys of {origin}")
            write(call, step)
            expected, origin = read(call), f"{machine} after {stop_signal.name}"


# Lets the `finally` block end the server.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
fixtures = (pathlib.Path(__file__).parent / "../fixtures/types").iterdir()
missing = {path.stem for path in fixtures} - TYPES.keys()
assert not missing, f"add these to TYPES: {missing}"
alternate(["x86_64", "aarch64"])
alternate(["aarch64", "x86_64"])
