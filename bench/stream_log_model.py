#!/usr/bin/env python3
"""Simulates the log of capped streams, and prints its size and writes for the best fixed policy.

  stream_log_model.py SHARDS...

500 streams get entries with 200 B at random, and keep about 300 each. As in a pool, an entry is
written alone with its stream's metadata, and again when 17 are packed into a node. All copies go to
one place. A policy compacts new extents at a fixed age, and those with copies at a fixed share of
live bytes. Syncs and walks take no time, and tombstones cost nothing. Time is in operations.
"""

import itertools
import math
import random
import sys
from collections import deque
from dataclasses import dataclass

STREAMS, LENGTH, NODE_ENTRIES, OPERATIONS = 500, 300, 17, 700_000
META_BYTES, LOOSE_BYTES, NODE_BYTES, VERSION_BYTES, EXTENT_BYTES = 72, 256, 3916, 8, 2**20
AGES, LIVE_SHARES = [4000, 6000, 8000, 10_000, 14_000], [0, 0.02, 0.05, 0.15]


@dataclass
class Record:
    birth: int
    size: int
    death: float = math.inf


def history(streams, operations):
    """The records of one shard, in the order of their writes."""
    metas = [Record(0, META_BYTES) for _ in range(streams)]
    loose, nodes = [[] for _ in metas], [deque() for _ in metas]
    for now in range(operations):
        at = random.randrange(streams)
        metas[at].death, metas[at] = now, Record(now, META_BYTES)
        loose[at].append(Record(now, LOOSE_BYTES))
        yield from (metas[at], loose[at][-1])
        if len(loose[at]) == NODE_ENTRIES:
            while loose[at]:
                loose[at].pop().death = now
            nodes[at].append(Record(now, NODE_BYTES))
            yield nodes[at][-1]
        if NODE_ENTRIES * (len(nodes[at]) - 1) + len(loose[at]) >= LENGTH:
            nodes[at].popleft().death = now


class Extents:
    """The sealed extents of one kind, oldest first, and the open one."""

    def __init__(self):
        self.sealed, self.open, self.open_bytes, self.written = [], [], 0, 0

    def append(self, record, size):
        self.open.append(record)
        self.open_bytes += size
        self.written += size
        if self.open_bytes >= EXTENT_BYTES:
            self.sealed.append(self.open)
            self.open, self.open_bytes = [], 0

    def size(self):
        return len(self.sealed) * EXTENT_BYTES + self.open_bytes


def simulate(records, age, live_share):
    """The mean size of the log, and the bytes written for an operation, in the second half."""
    new, copies, samples, step = Extents(), Extents(), [], 100
    for period, group in itertools.groupby(records, lambda record: record.birth // step):
        now = (period + 1) * step
        for record in group:
            new.append(record, record.size)
        for extents, is_due in [
            (new, lambda extent, _: now - extent[-1].birth >= age),
            (copies, lambda _, live: sum(it.size for it in live) <= live_share * EXTENT_BYTES),
        ]:
            # Only the oldest ones can be due.
            for index, extent in reversed(list(enumerate(extents.sealed[:10]))):
                live = [record for record in extent if record.death >= now]
                if is_due(extent, live):
                    del extents.sealed[index]
                    for record in live:
                        copies.append(record, record.size + VERSION_BYTES)
        samples.append((new.size() + copies.size(), new.written + copies.written))
    sizes, written = zip(*samples[len(samples) // 2 :])
    return sum(sizes) / len(sizes), (written[-1] - written[0]) / (len(sizes) - 1) / step


def main():
    if len(sys.argv) < 2 or not all(word.isdigit() for word in sys.argv[1:]):
        sys.exit(__doc__)
    for shards in map(int, sys.argv[1:]):
        random.seed(1)
        records = list(history(STREAMS // shards, OPERATIONS // shards))
        policies = itertools.product(AGES, LIVE_SHARES)
        size, written = min(simulate(records, age / shards, share) for age, share in policies)
        mib = size * shards / 2**20
        print(f"shards {shards}: {mib:.1f} MiB of log, {written:.0f} B for an operation")


if __name__ == "__main__":
    main()
