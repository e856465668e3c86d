"""Celery queues tasks and runs them, until standard input ends.

Arguments: `sentinel` and the ports of Sentinels, or `plain` and one port. Prints a line for each
task that the worker has run. At the end it reports what was lost, and fails if anything was.

Celery takes a task with BRPOP, and notes it as unacknowledged in a second request. If the
connection breaks in between, Celery itself drops the task. So the tasks that are counted wait in
the queue "later" until the faults are over, and those of "now" show that the worker reconnects.
"""

import itertools
import os
import subprocess
import sys
import threading

from celery import Celery
from celery.signals import worker_ready
from kombu.exceptions import OperationalError
from redis import RedisError

PATIENCE = 90

mode, *ports = sys.argv[1:]
scheme = "sentinel" if mode == "sentinel" else "redis"
app = Celery("jobs", broker=";".join(f"{scheme}://127.0.0.1:{port}/2" for port in ports))
app.conf.update(
    broker_transport_options={"master_name": "main", "socket_timeout": 5},
    broker_connection_max_retries=None,
    worker_enable_remote_control=False,
    worker_redirect_stdouts=False,
)


@app.task(name="report")
def report(queue, number):
    os.write(int(os.environ["REPORT_FD"]), f"{queue} {number}\n".encode())


@worker_ready.connect
def report_start(**_):
    report(os.environ["QUEUE"], -1)


def main():
    read_end, write_end = os.pipe()
    queued, ran, changed, is_done = set(), set(), threading.Condition(), threading.Event()
    workers = []

    def start_worker(queue):
        variables = {**os.environ, "QUEUE": queue, "REPORT_FD": str(write_end)}
        command = [sys.executable, *sys.argv]
        workers.append(subprocess.Popen(command, env=variables, pass_fds=[write_end], stdout=2))

    def read_reports():
        for queue, number in map(str.split, open(read_end)):
            print("progress", flush=True)
            if queue == "now":
                continue
            with changed:
                ran.add(int(number))
                changed.notify()

    def produce():
        for number in itertools.count():
            if is_done.wait(0.1):
                return
            try:
                report.apply_async(("later", number), queue="later")
                queued.add(number)
                report.apply_async(("now", number), queue="now")
            # If kombu 5.7 reconnects while it declares a queue, it then publishes on its closed
            # channel, which raises AttributeError.
            except (OperationalError, RedisError, OSError, AttributeError):
                pass

    try:
        start_worker("now")
        threading.Thread(target=read_reports, daemon=True).start()
        producer = threading.Thread(target=produce)
        producer.start()
        sys.stdin.read()
        is_done.set()
        producer.join()
        start_worker("later")
        with changed:
            # A worker that is slow to start has lost nothing.
            changed.wait_for(lambda: ran)
            # As long as tasks keep arriving.
            while not queued <= ran and changed.wait(PATIENCE):
                pass
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    print(f"lost {len(queued - ran)} of {len(queued)} tasks", flush=True)
    os._exit(0 if queued <= ran else 1)


if "QUEUE" in os.environ:
    options = ["--pool=solo", "--without-mingle", "--without-gossip", "--without-heartbeat"]
    app.worker_main(["worker", f"--queues={os.environ['QUEUE']}", "--loglevel=error", *options])
else:
    main()
