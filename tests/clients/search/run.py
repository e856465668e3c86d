#!/usr/bin/env python3
"""Runs the tests of search clients against EagleDB, and prints how many pass in each suite.

The first run downloads the libraries, their tests and an embedding model. Each suite then runs in
a network namespace of its own, with a new server. So the fixed ports of the tests are free, and no
test reaches another server. Arguments that this script does not know go to pytest.

The script fails if a test fails that known_failures.txt does not name.
"""

import argparse
import os
import shutil
import subprocess
import sys
import xml.etree.ElementTree as xml
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARGET = HERE.parents[2] / "target"
MODEL = "sentence-transformers/all-mpnet-base-v2"
URL = "redis://localhost:6379"
# LangGraph's AsyncRedisStore fails with redisvl 0.28.0 and later, before it sends a command.
REDISVL_OF_LANGGRAPH = "redisvl==0.27.2"

REDIS_PY = [
    f"tests/{folder}test_{topic}.py"
    for folder in ["", "test_asyncio/"]
    for topic in ["search", "json", "bloom"]
]
# These test other services and models, or a server for MCP.
NOT_OF_REDISVL = [
    f"--ignore-glob=*/test_{name}*"
    for name in ["mcp", "langcache", "ollama", "vectorizers", "rerankers", "cross_encoder"]
]

# For each suite: the distribution in whose folder it runs, the server's port, pytest's arguments.
SUITES = {
    "redis-py": (
        "redis",
        6379,
        [*REDIS_PY, "-m", "not onlycluster"]
        + [f"--redis-url={URL}", f"--redis-mod-url={URL}"],
    ),
    "redisvl": ("redisvl", 6379, ["tests/integration", *NOT_OF_REDISVL]),
    "redis-om": ("redis-om", 6380, ["tests_sync"]),
    "langgraph": ("langgraph-checkpoint-redis", 6379, [HERE / "test_langgraph.py"]),
    "langchain": ("langchain-redis", 6379, [HERE / "test_langchain.py"]),
}


def run(*words):
    subprocess.run(words, check=True)


def lines_of(name):
    """The lines of a file beside this script, without comments."""
    lines = (HERE / name).read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def install(folder):
    """Makes a virtual environment, and downloads the model. Returns the environment's Python."""
    python, installed = folder / "venv/bin/python", folder / "venv/installed"
    wanted = (HERE / "requirements.txt").read_text()
    if not installed.exists() or installed.read_text() != wanted:
        # If this Python has PyTorch, pip does not download the large build for CUDA.
        run(sys.executable, "-m", "venv", "--system-site-packages", folder / "venv")
        run(python, "-m", "pip", "install", "-q", "-r", HERE / "requirements.txt")
        older = ["--no-deps", "--upgrade", "--target", folder / "langgraph", REDISVL_OF_LANGGRAPH]
        run(python, "-m", "pip", "install", "-q", *older)
        files = ["*.json", "*.txt", "model.safetensors"]
        download = f"hub.snapshot_download({MODEL!r}, allow_patterns={files!r})"
        run(python, "-c", f"import huggingface_hub as hub; {download}")
        installed.write_text(wanted)
    return python


def source(python, folder, name):
    """Downloads and unpacks the source distribution of a library. Returns its folder."""
    pin = next(line for line in lines_of("requirements.txt") if line.startswith(f"{name}=="))
    unpacked = folder / pin.replace("-", "_").replace("==", "-")
    if not unpacked.exists():
        options = ["-q", "--no-deps", "--no-binary", name, "-d", folder]
        run(python, "-m", "pip", "download", *options, pin)
        run("tar", "-xf", f"{unpacked}.tar.gz", "--no-same-owner", "-C", folder)
    return unpacked


def run_suite(python, options, suite, more):
    """Runs a suite. Returns the names of its tests by outcome."""
    name, port, arguments = SUITES[suite]
    report, data = options.folder / f"{suite}.xml", options.folder / f"{suite}.data"
    report.unlink(missing_ok=True)
    shutil.rmtree(data, ignore_errors=True)
    environment = os.environ | {
        "EAGLE_SERVER": str(options.server),
        "EAGLE_DATA": str(data),
        "EAGLE_PORT": str(port),
        "EAGLE_MODEL": MODEL,
        "EAGLE_AS_REDIS": options.as_redis,
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "PATH": f"{python.parent}:{os.environ['PATH']}",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONPATH": f"{HERE}:{options.folder / suite}",
        "REDIS_OM_URL": f"redis://localhost:{port}?decode_responses=True",
    }
    alone = ["unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    pytest = [python, "-m", "pytest", "-p", "eagle_plugin", "-p", "no:cacheprovider", "-q"]
    pytest += ["--asyncio-mode=auto", "--timeout=120", "--tb=short", f"--junitxml={report}"]
    with open(options.folder / f"{suite}.log", "w") as log:
        ended = subprocess.run(
            [*alone, *pytest, *arguments, *more],
            cwd=source(python, options.folder, name),
            env=environment,
            stdout=log,
            stderr=log,
        )
    shutil.rmtree(data, ignore_errors=True)
    if ended.returncode not in (0, 1) or not report.exists():
        sys.exit(f"{suite} did not run to its end: see {log.name}")
    outcomes = {"passed": [], "failed": [], "skipped": []}
    for case in xml.parse(report).iter("testcase"):
        tags = {child.tag for child in case}
        has_failed = tags & {"failure", "error"}
        outcome = "failed" if has_failed else "skipped" if "skipped" in tags else "passed"
        outcomes[outcome].append(case.get("name"))
    return outcomes


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--suite", action="append", choices=SUITES, help="default: all")
    parser.add_argument("--server", type=Path, default=TARGET / "release/eagle-node")
    parser.add_argument("--folder", type=Path, default=TARGET / "search-clients")
    parser.add_argument(
        "--as-redis",
        default="8.4.0",
        metavar="VERSION",
        help="the version of Redis that the tests are told, so that they skip fewer commands; "
        "empty: the version that INFO says (default: %(default)s)",
    )
    options, more = parser.parse_known_args()
    options.server, options.folder = options.server.resolve(), options.folder.resolve()
    if not options.server.exists():
        sys.exit(f"{options.server} is missing: run `cargo build --release`, or pass --server")
    options.folder.mkdir(parents=True, exist_ok=True)
    python, known, surprises = install(options.folder), lines_of("known_failures.txt"), 0
    suites = options.suite or list(SUITES)
    # The tests mostly wait for keys to expire, so suites run side by side.
    with ThreadPoolExecutor(3) as pool:
        results = pool.map(lambda suite: run_suite(python, options, suite, more), suites)
    for suite, outcomes in zip(suites, results):
        counts = ", ".join(f"{len(names)} {outcome}" for outcome, names in outcomes.items())
        print(f"{suite}: {counts}", flush=True)
        for name in outcomes["failed"]:
            if not {f"{suite} {name}", f"{suite} {name.split('[')[0]}"} & set(known):
                print(f"  not expected to fail: {name}")
                surprises += 1
    print(f"The logs are in {options.folder}.")
    sys.exit(1 if surprises else 0)


if __name__ == "__main__":
    main()
