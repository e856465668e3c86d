"""Runs the scenarios of the chart, in the Linux namespaces that ../chart.sh has created.

    main.py BINARY JOBS [SCENARIO]...

    control_plane   etcd, and the API server, controllers and scheduler of Kubernetes
    kubelet         stands in for the kubelet, the storage driver and the DNS
    client          an application that checks its acknowledged writes
    release         what an operator does and observes
    scenarios       the tests
"""

import contextlib
import os
import shutil
import signal
import sys
import tempfile
import traceback
from concurrent.futures import ThreadPoolExecutor

from control_plane import ControlPlane
from kubelet import Kubelet, create_network
from release import Release
from scenarios import SCENARIOS


def run_scenario(api, binary, name):
    """Returns whether it has passed."""
    with contextlib.closing(Release(api, Kubelet(api, name, binary))) as release:
        try:
            SCENARIOS[name](release)
            return True
        except Exception:
            print(f"FAILED {name}\n{traceback.format_exc()}{release.describe()}")
            return False


def main():
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    binary, jobs, *names = sys.argv[1:]
    if os.getpid() != 1:
        sys.exit("error: use tests/deployments/chart.sh")
    if unknown := set(names) - set(SCENARIOS):
        sys.exit(f"error: no scenario {', '.join(unknown)}; choose from {', '.join(SCENARIOS)}")
    names = [name for name in SCENARIOS if name in names or not names]
    work = tempfile.mkdtemp(prefix="eagle-chart-")
    os.chdir(work)
    os.umask(0o022)
    for folder in ("logs", "data"):
        os.mkdir(folder)
    passed = 0
    try:
        create_network()
        with contextlib.closing(ControlPlane()) as api:
            pool = ThreadPoolExecutor(int(jobs))
            passed = sum(pool.map(lambda name: run_scenario(api, binary, name), names))
    except (Exception, KeyboardInterrupt):
        traceback.print_exc()
    has_failed = passed < len(names)
    shutil.rmtree("data" if has_failed else work, ignore_errors=True)
    print(f"{passed} of {len(names)} scenarios passed" + (f"; see {work}/logs" * has_failed))
    # After an interrupt, a normal exit would wait for the running scenarios.
    os._exit(has_failed)


main()
