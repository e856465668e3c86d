//! The mutations of the order of pipelined commands (`eagle-node/src/core/order`).

use super::errors::{DetectingTest, SourceMutation};

const ORDER: &str = "eagle-node/src/core/order/mod.rs";
const HELD: &str = "eagle-node/src/core/hold/pipeline.rs";

const HISTORIES: DetectingTest = DetectingTest {
    file: "tests/tests/model/linearizability/pipelines.rs",
    target: "--test model",
    name: "linearizability::pipelines::pipelines_take_effect_in_order",
};
const PREFIXES: DetectingTest = DetectingTest {
    name: "linearizability::pipelines::no_write_survives_a_crash_without_the_earlier_ones",
    ..HISTORIES
};
const SHARED_WAITS: DetectingTest = DetectingTest {
    name: "linearizability::pipelines::a_pipeline_shares_its_syncs_and_its_round_trip_to_replicas",
    ..HISTORIES
};

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a pipeline is ordered only within each shard",
        file: ORDER,
        original: "core.config.pipeline_order != PipelineOrder::Shard",
        mutated: "false",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "a pipelined read does not wait for a write",
        file: ORDER,
        original: "session.order.accepts_read()",
        mutated: "session.order.accepts_read()
                  || session.order.reads.is_none() && session.replies.pending_write_count() > 0",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "a pipelined write does not wait for a read",
        file: ORDER,
        original: "shard != session.order.shard",
        mutated: "shard != session.order.shard && !(writes && session.order.accepts_read()
                  && session.order.reads.take().is_some())",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "a pipelined write awaits no reads if the last is on its shard",
        file: ORDER,
        original: "shard.filter(|_| session.order.shard == shard)",
        mutated: "shard.filter(|_| session.order.shard == shard \
                  || overlap == AllowedOverlap::Reads)",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "pipelined reads are not checked",
        file: ORDER,
        original: "reads.discard_after(request, &mut session.replies);",
        mutated: "",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "of a pipeline's reads only the changed one is repeated",
        file: "eagle-node/src/core/rpc/serve.rs",
        original: "order::reads::check(self, from, request_id, context);",
        mutated: "let (shard, hashes) = (&self.engine.shard, context.key_hashes(self.hash_seed));
            let has_changed = |since| shard.change_counter.has_changed(hashes, since);
            if context.meta.unchanged_since.is_some_and(has_changed) {
                let mut again = *context;
                (again.meta.unchanged_since, again.meta.is_auxiliary) = (None, true);
                self.peers.links[from.index()].outbox.response_bytes().truncate(start);
                return self.serve_now(from, request, &again);
            }",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "a repeated read of a pipeline is counted again",
        file: "eagle-node/src/core/order/reads.rs",
        original: "core.send_request(shard, id, conn, RequestKind::Run, &context);",
        mutated: "let mut context = context;
                  context.meta.is_auxiliary = false;
                  core.send_request(shard, id, conn, RequestKind::Run, &context);",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "a pipelined write is reported as applied before it is written",
        file: "eagle-node/src/core/rpc/link.rs",
        original: "*position <= written",
        mutated: "true",
        found_by: PREFIXES,
    },
    SourceMutation {
        name: "a pipelined write on the client's core is applied before it is written",
        file: ORDER,
        original: "core.engine.commit_now(now)",
        mutated: "true",
        found_by: PREFIXES,
    },
    SourceMutation {
        name: "a pipelined write on a held core is applied before it is written",
        file: HELD,
        original: "core.engine.commit_now(context.now)",
        mutated: "true",
        found_by: PREFIXES,
    },
    SourceMutation {
        name: "a pipelined transaction is applied before its commit is written",
        file: "eagle-node/src/core/transaction/multi.rs",
        original: "session.order.local_writes_end = prepared.position;",
        mutated: "",
        found_by: PREFIXES,
    },
    SourceMutation {
        name: "a pipelined read opens a batch before the earlier writes are written",
        file: ORDER,
        original: "shard.is_none_or(|shard| writes && shard != core.id)",
        mutated: "writes && shard != Some(core.id)",
        found_by: PREFIXES,
    },
    SourceMutation {
        name: "a pipelined write is applied before the stream has it",
        file: HELD,
        original: "collect_stream(home, to);",
        mutated: "",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "a replica applies the shards of a pipeline independently",
        file: "eagle-node/src/replication/replica/batches.rs",
        original: "writes_keys || traits.has_transaction",
        mutated: "traits.has_transaction",
        found_by: HISTORIES,
    },
    SourceMutation {
        name: "a replica reorders writes across a command on several keys",
        file: "eagle-node/src/replication/replica/batches.rs",
        original: "shard.is_none()",
        mutated: "false",
        found_by: DetectingTest {
            file: "tests/tests/model/linearizability/lagging_replica.rs",
            target: "--test model",
            name: "linearizability::lagging_replica::only_prefixes_of_the_stream_are_seen",
        },
    },
    SourceMutation {
        name: "a pipeline waits for the sync of each command",
        file: "eagle-node/src/core/rpc/link.rs",
        original: "gate.level == DurabilityLevel::Synced",
        mutated: "false",
        found_by: SHARED_WAITS,
    },
    SourceMutation {
        name: "a pipeline waits for the replicas after each command",
        file: "eagle-node/src/core/rpc/gated.rs",
        original: "position.replica_batch > 0",
        mutated: "false",
        found_by: SHARED_WAITS,
    },
    SourceMutation {
        name: "no core waits for the replicas of a pipelined write",
        file: "eagle-node/src/core/rpc/serve.rs",
        original: "skips_replicas && !writes || is_deferred",
        mutated: "skips_replicas && !writes",
        found_by: SHARED_WAITS,
    },
];
