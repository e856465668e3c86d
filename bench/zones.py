#!/usr/bin/env python3
"""Runs a cluster of one-shard nodes in three zones on loopback. See results/cluster.md.

  idle      counts the messages and CPU time of an idle cluster, and checks that no lease expires
  outage    kills the leader's zone under writes, restarts it, and rebalances
  failover  measures the pause of writes when a primary hands over, and when it is killed
  upgrade   restarts each node under writes, from --previous to PROGRAM and back

It exits with 1 if an acknowledged write is lost, or an idle primary refuses a read.
"""

import argparse
import binascii
import contextlib
import itertools
import json
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

SLOTS = 16384


class ErrorReply(OSError):
    pass


class Connection:
    def __init__(self, node, timeout=10):
        self.socket = socket.create_connection((node.host, node.port), timeout)
        self.input = self.socket.makefile("rb")

    def call(self, command):
        self.socket.sendall(f"{command}\r\n".encode())
        return self.read()

    def read(self):
        line = self.input.readline().decode().strip()
        kind, rest = line[:1], line[1:]
        if kind == "*":
            return [self.read() for _ in range(int(rest))]
        if kind == "$":
            return self.input.read(int(rest) + 2)[:-2].decode()
        if kind in ("", "-"):
            raise ErrorReply(rest or "closed")
        return rest


def wait_for(what, condition):
    deadline, error = time.monotonic() + 120, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError as failure:
            error = failure
        time.sleep(0.1)
    sys.exit(f"Timed out: {what} {error}")


class Node:
    def __init__(self, index, folder, args):
        self.zone, self.port, self.args = index % 3, args.port + index, args
        self.host = f"127.0.{1 + self.zone}.{1 + index // 3}"
        self.folder = Path(folder, str(index))
        self.folder.mkdir()
        self.start(args.previous or args.program)

    def start(self, program):
        own = f"--shards 1 --admin-port 0 --cluster-zone zone-{self.zone}"
        self.options = (
            f"--bind {self.host} --port {self.port} --cluster-announce-ip {self.host} "
            f"--cluster-enabled yes --cluster-node-timeout {self.args.timeout} --logfile log "
            f"{'--repl-diskless-sync-delay 0' if self.args.valkey else own}"
        ).split() + ["--dir", str(self.folder)]
        self.process = subprocess.Popen([program, *self.options])

    def stop(self, number=signal.SIGKILL):
        self.process.send_signal(number)
        self.process.wait()

    def call(self, command):
        return Connection(self).call(command)

    def retry(self, command):
        return wait_for(command, lambda: self.call(command))

    def info(self, command="INFO replication"):
        return dict(line.split(":", 1) for line in self.call(command).splitlines() if ":" in line)

    def tool(self, *words):
        command = [self.args.program, "cluster", *words, *self.options]
        return subprocess.run(command, capture_output=True, text=True, timeout=300)

    def status(self):
        return json.loads(self.tool("status", "--json").stdout)

    def counters(self):
        """The time, the messages sent, and the CPU seconds of the process and its control plane."""
        sent, total, control = int(self.info("CLUSTER INFO")["cluster_stats_messages_sent"]), 0, 0
        for task in Path(f"/proc/{self.process.pid}/task").iterdir():
            with contextlib.suppress(OSError):
                seconds = int((task / "schedstat").read_text().split()[0]) / 1e9
                total += seconds
                control += seconds * ("cluster" in (task / "comm").read_text())
        return time.monotonic(), sent, total, control


class Group:
    def __init__(self, nodes, slots):
        self.nodes, self.acknowledged = nodes, []
        keys = map(str, itertools.count())
        self.key = next(key for key in keys if binascii.crc_hqx(key.encode(), 0) % SLOTS in slots)
        nodes[0].retry(f"CLUSTER ADDSLOTSRANGE {slots[0]} {slots[-1]}")
        for node in nodes[1:]:
            node.retry(f"CLUSTER REPLICATE {nodes[0].id}")

    def await_primary(self):
        """Waits until all replicas are in sync, and the primary serves."""

        def is_complete(node):
            info = node.info()
            online = sum("state=online" in value for value in info.values())
            in_sync = int(info.get("eagle_replicas_in_sync", online))
            return online == in_sync == len(self.nodes) - 1 and node.call(f"SCARD {self.key}")

        return wait_for("replicas in sync", lambda: next(filter(is_complete, self.nodes), None))

    def write(self, is_done, interval):
        nodes, connection = itertools.cycle(self.nodes), None
        for number in itertools.count():
            if is_done.wait(interval):
                return
            try:
                connection = connection or Connection(next(nodes), 1)
                connection.call(f"SADD {self.key} {number}")
                self.acknowledged.append((time.monotonic(), str(number)))
            except OSError:
                connection = None

    def await_writes(self):
        goal = len(self.acknowledged) + 3
        wait_for("writes", lambda: len(self.acknowledged) >= goal)

    def longest_pause_ms(self, since):
        self.await_writes()
        times = [since] + [at for at, _ in self.acknowledged if at > since]
        return round(1000 * max(after - before for before, after in zip(times, times[1:])))


def form(nodes):
    for node in nodes:
        node.id = node.retry("CLUSTER MYID")
    for node in nodes[1:]:
        node.retry(f"CLUSTER MEET {nodes[0].host} {nodes[0].port}")
    size = 3 if len(nodes) % 2 else 2
    count = len(nodes) // size
    groups = [
        Group(nodes[size * at :][:size], range(SLOTS * at // count, SLOTS * (at + 1) // count))
        for at in range(count)
    ]
    for group in groups:
        group.await_primary()
    return groups


@contextlib.contextmanager
def checked_writes(groups, interval=0.02):
    is_done = threading.Event()
    threads = [threading.Thread(target=it.write, args=(is_done, interval), daemon=True) for it in groups]
    for thread, group in zip(threads, groups):
        thread.start()
        group.await_writes()
    yield
    is_done.set()
    lost = 0
    for thread, group in zip(threads, groups):
        thread.join()
        found = group.await_primary().call(f"SMEMBERS {group.key}")
        lost += len({number for _, number in group.acknowledged} - set(found))
    print(f"{sum(len(it.acknowledged) for it in groups)} writes acknowledged, {lost} lost")
    if lost:
        sys.exit(1)


def idle(nodes, groups, args):
    time.sleep(3)
    before = [node.counters() for node in nodes]
    time.sleep(args.seconds)
    rates = []
    for node, start in zip(nodes, before):
        seconds, *amounts = (new - old for new, old in zip(node.counters(), start))
        rates.append([amount / seconds for amount in amounts])
    rates.sort(reverse=True)
    rows = {"busiest": rates[0], "second": rates[1], "median": map(statistics.median, zip(*rates))}
    for name, (sent, total, control) in rows.items():
        share = "" if args.valkey else f" ({control:.2%} in the control plane)"
        print(f"{name} node: {sent:.0f} messages/s, {total:.2%} of a core{share}")
    if args.valkey:
        return
    # Reads would add CPU time, so they come afterwards. One without a lease raises an error.
    connections = [(Connection(group.nodes[0]), group.key) for group in groups]
    for _ in range(10 * args.seconds):
        for connection, key in connections:
            connection.call(f"SCARD {key}")
        time.sleep(0.1)
    print("no failover, and no read without a lease")


def outage(nodes, groups, args):
    def print_primaries(when):
        zones = [group.await_primary().zone for group in groups]
        print(f"primaries in each zone {when}: {[zones.count(zone) for zone in range(3)]}")

    wait_for("a good placement", lambda: nodes[0].status()["is_fault_tolerant"])
    with checked_writes(groups):
        leader = nodes[0].status()["leader"]
        lost = nodes[next(node.zone for node in nodes if node.id == leader) :: 3]
        since = time.monotonic()
        for node in lost:
            node.process.kill()
        pauses = sorted(group.longest_pause_ms(since) for group in groups)
        print(f"{len(lost)} nodes killed. The longest pause of each group, in ms: {pauses}")
        for node in lost:
            node.stop()
            node.start(args.program)
        print_primaries("after the outage")
        if (result := nodes[0].tool("rebalance")).returncode:
            sys.exit(result.stderr)
        print_primaries("after rebalance")


def failover(nodes, groups, args):
    leader = nodes[0].status()["leader"]
    group = next(it for it in reversed(groups) if all(node.id != leader for node in it.nodes))
    planned, killed = [], []
    with checked_writes([group], 0.001):
        for _ in range(3 * args.rounds):
            primary, since = group.await_primary(), time.monotonic()
            next(node for node in group.nodes if node is not primary).retry("CLUSTER FAILOVER")
            planned.append(group.longest_pause_ms(since))
        # A failover soon after a planned one waits for an earlier lease too.
        time.sleep(args.timeout / 1000)
        for _ in range(args.rounds):
            primary, since = group.await_primary(), time.monotonic()
            primary.stop()
            killed.append(group.longest_pause_ms(since))
            primary.start(args.program)
    for name, pauses in ("CLUSTER FAILOVER", planned), ("SIGKILL", killed):
        print(f"{name}: median {statistics.median(pauses)} ms, maximum {max(pauses)} ms")


def upgrade(nodes, groups, args):
    with checked_writes(groups):
        for program, group in itertools.product([args.program, args.previous], groups):
            for node in group.nodes:
                node.stop(signal.SIGTERM)
                node.start(program)
                group.await_primary()
                group.await_writes()


def main():
    scenarios = {scenario.__name__: scenario for scenario in (idle, outage, failover, upgrade)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("scenario", choices=scenarios)
    parser.add_argument("program", help="the path of eagle-node")
    parser.add_argument("nodes", type=int, nargs="+", help="even: pairs; odd: groups of three")
    parser.add_argument("--valkey", action="store_true", help="for idle: PROGRAM is valkey-server")
    parser.add_argument("--previous", help="for upgrade: the path of the previous release")
    parser.add_argument("--seconds", type=int, default=10, help="for idle: how long it measures")
    parser.add_argument("--rounds", type=int, default=3, help="for failover: the number of kills")
    parser.add_argument("--timeout", type=int, default=5000, help="cluster-node-timeout")
    parser.add_argument("--port", type=int, default=12000, help="the port of the first node")
    args = parser.parse_args()
    if (args.scenario == "upgrade") != bool(args.previous):
        parser.error("upgrade and --previous go together")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    for count in args.nodes:
        print(f"{count} nodes", flush=True)
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as running:
            nodes = []
            for index in range(count):
                nodes.append(Node(index, folder, args))
                running.callback(nodes[-1].stop)
            scenarios[args.scenario](nodes, form(nodes), args)


if __name__ == "__main__":
    main()
