//! The plan of a transaction: its keys by shard, what it may write there, and what else it needs.
//!
//! A plan is made before the transaction starts, and never changes. Its path is chosen from it
//! (`dispatch::paths::choose_path`), and each path takes its cores, locks and admissions from it.
//! `home` is the client's core.

pub(crate) mod builder;

use eagle_pmem::test_hooks::sizes;
use eagle_resp::Args;
use eagle_shard::{
    command::DEL,
    dash::HashedKey,
    memory::write_size::{SpaceClass, WriteSize},
    spec::{CommandRoute, CommandSpec, MultiKeyPlan},
};
use smallvec::SmallVec;

use super::{coordinator::group_by_core, key_analysis::KeyScope};
use crate::{
    core::{
        Core,
        locks::{LockedKeys, write_size_on},
    },
    engine::request::RequestContext,
    origin::CoreId,
    shared::holds::CoreSet,
    table,
};

/// The margin of a pool has room for a tombstone of this size.
const SHORT_REMOVAL_BYTES_MAX: usize = 4 << 10;

/// What a transaction runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TransactionKind {
    /// The requests that a client has queued.
    #[default]
    Exec,
    /// A batch of the primary's stream.
    StreamBatch,
    /// A script or a function.
    Script,
    /// Another command, or consecutive ones of a pipeline.
    Command,
}

bitflags::bitflags! {
    /// What a transaction needs besides its keys. Each rules out some paths.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct TransactionNeeds: u8 {
        /// The client's session, or several steps for one command. It cannot be shipped.
        const CLIENT_CORE = 1 << 0;
        /// It may take other locks midway, or abort. It cannot share a commit with others.
        const OWN_COMMIT = 1 << 1;
        /// Its requests are so large that it must not stop several cores.
        const SEVERAL_TURNS = 1 << 2;
        /// It loads or deletes functions.
        const LIBRARIES = 1 << 3;
        /// It has announced a link between shards, so it locks its keys twice.
        const NEW_LINK = 1 << 4;
        /// It copies values, whose sizes matter on a nearly full disk.
        const SPACE_FOR_COPIES = 1 << 5;
    }
}

/// What a transaction touches.
#[derive(Debug)]
pub(crate) struct TransactionPlan {
    kind: TransactionKind,
    scope: KeyScope,
    needs: TransactionNeeds,
    /// The command that its lock requests name. It writes if the transaction may.
    spec: Option<&'static CommandSpec>,
    /// Its keys in their order, unless it covers whole shards.
    keys: SmallVec<(CoreId, HashedKey), 16>,
    /// Empty if the node has too many cores to hold any.
    cores: CoreSet,
    write_sizes: SmallVec<(CoreId, WriteSize), 8>,
    /// What it may write on each of its shards besides.
    write_size_on_each: WriteSize,
}

impl TransactionPlan {
    /// A plan to which `add` gives its keys, writes and needs.
    #[inline]
    fn new(
        home: &Core,
        (kind, scope): (TransactionKind, KeyScope),
        spec: Option<&'static CommandSpec>,
        add: impl FnOnce(&mut Self),
    ) -> Self {
        let mut plan = Self {
            kind,
            scope,
            needs: TransactionNeeds::empty(),
            spec,
            keys: SmallVec::new(),
            cores: CoreSet::default(),
            write_sizes: SmallVec::new(),
            write_size_on_each: WriteSize::default(),
        };
        add(&mut plan);
        plan.cores = match scope {
            _ if home.cores > CoreSet::CORES_MAX => CoreSet::default(),
            KeyScope::All => CoreSet::first(home.cores),
            _ if plan.keys.is_empty() => plan.sole_core(home).into_iter().collect(),
            _ => plan.keys.iter().map(|(core, _)| *core).collect(),
        };
        plan
    }

    /// The plan of a command that only looks at these keys.
    pub(crate) fn for_reading(home: &Core, keys: Args<'_>) -> Self {
        Self::new(home, (TransactionKind::Command, KeyScope::Declared), None, |plan| {
            plan.needs = TransactionNeeds::OWN_COMMIT;
            plan.add_keys(home, keys.iter());
        })
    }

    /// The plan of a script. A *simple* one only calls commands with one step on its declared keys.
    pub(super) fn for_script(
        home: &Core,
        (args, key_count): (Args<'_>, usize),
        (scope, writes): (KeyScope, bool),
        is_simple: bool,
    ) -> Self {
        Self::new(home, (TransactionKind::Script, scope), writes.then_some(DEL), |plan| {
            plan.add_keys(home, args.from(3).iter().take(key_count));
            plan.needs.set(TransactionNeeds::CLIENT_CORE, !is_simple);
            // A script that restarts with other locks would commit a batch shard by shard.
            plan.needs.set(TransactionNeeds::OWN_COMMIT, !is_simple && scope != KeyScope::All);
            // The locks on all keys would stop the other cores for longer.
            let is_large =
                scope != KeyScope::All && args.bytes_len() > sizes::DIRECT_BYTES_MAX.get();
            plan.needs.set(TransactionNeeds::SEVERAL_TURNS, is_large);
            if writes {
                plan.write_size_on_each = WriteSize::for_script(args);
            }
        })
    }

    /// The plan of a short batch of the primary's stream, whose keys are unknown.
    pub(super) fn for_unparsed_batch(home: &Core) -> Self {
        Self::new(home, (TransactionKind::StreamBatch, KeyScope::All), Some(DEL), |plan| {
            plan.needs = TransactionNeeds::OWN_COMMIT;
            plan.write_size_on_each = WriteSize::short(SpaceClass::Grows);
        })
    }

    /// The plan of data commands that all read or all write, like `spec`.
    #[inline]
    pub(crate) fn for_commands<'a>(
        home: &Core,
        (spec, scope): (&'static CommandSpec, KeyScope),
        commands: impl IntoIterator<Item = RequestContext<'a>>,
    ) -> Self {
        Self::new(home, (TransactionKind::Command, scope), Some(spec), |plan| {
            commands.into_iter().for_each(|context| plan.add_command(home, &context));
        })
    }

    fn add_keys<'k>(&mut self, home: &Core, keys: impl Iterator<Item = &'k [u8]>) {
        if self.scope == KeyScope::Declared {
            keys.map(|key| home.hash_key(key))
                .for_each(|key| self.keys.push((home.owning_core(&key), key.hashed)));
        }
    }

    fn add_write(&mut self, core: CoreId, size: WriteSize) {
        match self.write_sizes.iter_mut().find(|(other, _)| *other == core) {
            Some((_, sum)) => sum.add(size),
            None => self.write_sizes.push((core, size)),
        }
    }

    fn add_command(&mut self, home: &Core, context: &RequestContext<'_>) {
        use MultiKeyPlan::{BlockingMove, Copy, Fetch, Move, MoveItem, MoveMember};
        let (spec, args, first) = (context.meta.spec, context.args, self.keys.len());
        if self.scope == KeyScope::Declared {
            home.locate_keys(context).for_each(|key| self.keys.push(key));
        }
        // An enclosing transaction was admitted as a whole.
        if !spec.writes() || context.meta.scope.is_locked() {
            return;
        }
        // The source's shard writes a tombstone with the name or the member, as the last step.
        if matches!(spec.route, CommandRoute::Keys(Move | MoveItem | BlockingMove | MoveMember))
            && args.bytes_len() > SHORT_REMOVAL_BYTES_MAX
        {
            self.add_write(self.keys[first].0, WriteSize::for_command(spec, args));
        }
        // Each stream stores the consumer's name twice, and each copy needs contiguous space.
        if spec.route == CommandRoute::Keys(MultiKeyPlan::Streams)
            && args.iter().any(|arg| arg.len() > SHORT_REMOVAL_BYTES_MAX)
        {
            for nth in (first..self.keys.len()).flat_map(|nth| [nth; 2]) {
                self.add_write(self.keys[nth].0, WriteSize::for_command(spec, args));
            }
        }
        let destination = match spec.route {
            CommandRoute::Keys(Copy | Move | MoveItem | BlockingMove) => Some(2),
            CommandRoute::Keys(Fetch) => spec.destination(args),
            _ => {
                let sizes = (first..).zip(WriteSize::by_key(spec, args));
                return sizes.for_each(|(nth, size)| self.add_write(self.keys[nth].0, size));
            }
        };
        // The size of a copied or computed value is only known once its sources are locked. If it
        // does not fit on the disk, the command is refused, and has changed nothing.
        if let Some(index) = destination {
            let size = WriteSize::estimate(SpaceClass::of(spec), args);
            self.add_write(home.colocation.shard_of_key(&args[index]), size);
        }
    }

    pub(crate) fn kind(&self) -> TransactionKind {
        self.kind
    }

    /// The keys that it may use.
    pub(crate) fn scope(&self) -> KeyScope {
        self.scope
    }

    /// Whether it has any of these needs.
    pub(crate) fn needs(&self, needs: TransactionNeeds) -> bool {
        self.needs.intersects(needs)
    }

    /// Whether it may write.
    #[inline]
    pub(crate) fn writes(&self) -> bool {
        self.spec.is_some_and(CommandSpec::writes)
    }

    /// Its declared keys with their cores.
    pub(crate) fn keys(&self) -> &[(CoreId, HashedKey)] {
        &self.keys
    }

    /// The hashes of those on one core.
    pub(crate) fn hashes_on(&self, id: CoreId) -> impl Iterator<Item = u64> {
        self.keys.iter().filter(move |(core, _)| *core == id).map(|(_, key)| key.hash.raw())
    }

    /// The cores that it would hold.
    pub(crate) fn cores(&self) -> CoreSet {
        self.cores
    }

    /// Its core, if it needs only one. Without keys that is `home`.
    pub(crate) fn sole_core(&self, home: &Core) -> Option<CoreId> {
        match self.scope {
            KeyScope::All => (home.cores == 1).then_some(home.id),
            KeyScope::HashTag(slot) => Some(home.colocation.shard_of_slot(slot)),
            KeyScope::Declared => {
                let first = self.keys.first().map_or(home.id, |(core, _)| *core);
                self.keys.iter().all(|(core, _)| *core == first).then_some(first)
            }
        }
    }

    /// What it may write on one of its shards.
    pub(crate) fn write_size_on(&self, id: CoreId) -> WriteSize {
        let mut sum = write_size_on(&self.write_sizes, id);
        sum.add(self.write_size_on_each);
        sum
    }

    /// What it may write in all, in bytes.
    pub(crate) fn write_bytes(&self) -> usize {
        self.write_sizes.iter().map(|(_, size)| size.bytes).sum::<usize>()
            + self.write_size_on_each.bytes
    }

    /// Its locks, none of which is taken yet. `names` are those of [`Self::keys`].
    pub(crate) fn locks<'k>(
        &self,
        home: &Core,
        names: impl Iterator<Item = &'k [u8]>,
    ) -> LockedKeys {
        let spec = self.spec.unwrap_or_else(|| table::spec_by_name("exec"));
        let mut locks = match self.scope {
            KeyScope::All => LockedKeys::all_keys(spec, home.cores),
            KeyScope::HashTag(_) => LockedKeys::whole_shards(spec, self.sole_core(home)),
            KeyScope::Declared => LockedKeys::new(
                spec,
                group_by_core(self.keys.iter().map(|(core, _)| *core).zip(names)),
            ),
        };
        let sizes = locks.shards.iter().map(|(core, _)| (*core, self.write_size_on(*core)));
        locks.write_estimates = sizes.filter(|(_, size)| size.bytes > 0).collect();
        locks
    }
}
