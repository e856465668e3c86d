//! Collects what the requests of a session's transaction touch, while they are queued.

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    command::{DEL, args::is_keyword},
    memory::write_size::{SpaceClass, WriteSize},
    shard::Shard,
    spec::{
        CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, CommandTraits,
        DatabaseAccess, MultiKeyPlan, ReplEffect,
    },
};

use super::{TransactionKind, TransactionNeeds, TransactionPlan};
use crate::core::{
    Core,
    transaction::{
        inspection::ValueCopy,
        key_analysis::{KeyScope, runs_in_one_step},
    },
};

/// What requests may do with the links of their keys, if those have any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkUse {
    #[default]
    None,
    Follows,
    /// They may also add data to the linked keys.
    Grows,
}

/// The sum of some requests, from which their [`TransactionPlan`] is made.
#[derive(Debug, Default)]
pub(crate) struct PlanBuilder {
    pub(crate) kind: TransactionKind,
    pub(crate) scope: KeyScope,
    pub(crate) needs: TransactionNeeds,
    pub(crate) link_use: LinkUse,
    /// The number of requests, and their keys.
    pub(crate) count: usize,
    pub(crate) keys: OwnedArgs,
    /// One of the commands that write. `DEL` stands in for a script that may write.
    pub(crate) write_command: Option<&'static CommandSpec>,
    /// The flags that at least one request has or declares, and those that at least one lacks.
    pub(crate) any_flags: CommandFlags,
    missing_flags: CommandFlags,
    /// The estimated write for each key, by its index in `keys`, with its command.
    write_sizes: Vec<(usize, WriteSize, &'static CommandSpec)>,
    /// The estimated writes that may go to any shard: those of scripts, and to linked keys.
    write_size_on_each: WriteSize,
    pub(in crate::core::transaction) copies: Vec<ValueCopy>,
    /// It may use its keys in other databases than that of its connection.
    pub(in crate::core::transaction) may_switch_db: bool,
    /// A request restores a value, which may have links.
    has_payload: bool,
}

impl PlanBuilder {
    /// Whether it has one script or command, whose client gets the reply without an array.
    pub(crate) fn is_single_command(&self) -> bool {
        matches!(self.kind, TransactionKind::Script | TransactionKind::Command)
    }

    /// Adds a request. A script may have declared that it `never_writes`.
    pub(crate) fn add(&mut self, spec: &'static CommandSpec, args: Args<'_>, never_writes: bool) {
        let (first, is_script) = (self.keys.as_args().len(), spec.group == CommandGroup::Scripting);
        spec.key_indices(args).for_each(|index| self.keys.push(&args[index]));
        let uses_any_key = matches!(spec.run, CommandRunner::Shard(_))
            && spec.route != CommandRoute::Local
            && self.keys.as_args().len() == first;
        // A script within `MULTI` may use any key. A change of an index waits for its file, and
        // locks all keys as it does alone, so that no other change comes between.
        if uses_any_key
            || (is_script || spec.changes_links()) && !self.is_single_command()
            || self.has_payload && spec.links.is_some() && spec.group != CommandGroup::Generic
            || spec.key_pattern_option(args).is_some()
            || spec.group == CommandGroup::Search && spec.writes() && spec.keys.is_empty()
        {
            self.scope = KeyScope::All;
        }
        if spec.follows_links(args) {
            let grows = spec.flags.contains(CommandFlags::DENYOOM);
            self.link_use =
                self.link_use.max(if grows { LinkUse::Grows } else { LinkUse::Follows });
        }
        if !runs_in_one_step(spec) {
            self.needs |= TransactionNeeds::CLIENT_CORE | TransactionNeeds::OWN_COMMIT;
        } else if matches!(spec.route, CommandRoute::Keys(MultiKeyPlan::Move) | CommandRoute::Local)
        {
            self.needs |= TransactionNeeds::OWN_COMMIT;
        }
        if is_script && spec.writes() {
            self.needs |= TransactionNeeds::LIBRARIES;
        }
        self.count += 1;
        self.may_switch_db |= match spec.databases {
            DatabaseAccess::Own | DatabaseAccess::All => is_script,
            DatabaseAccess::Named(_) => true,
            DatabaseAccess::Option(name) => args.iter().any(|arg| is_keyword(arg, name)),
        };
        self.has_payload |= matches!(spec.repl_effect, ReplEffect::RestorePayload);
        (self.any_flags, self.missing_flags) =
            (self.any_flags | spec.flags, self.missing_flags | !spec.flags);
        if !(spec.writes() || is_script && !spec.flags.contains(CommandFlags::READONLY)) {
            return;
        }
        if spec.keys.is_empty() {
            self.write_size_on_each.add(WriteSize::short(SpaceClass::Removes));
        } else if is_script {
            self.write_size_on_each.add(WriteSize::for_script(args));
        } else {
            let sizes = (first..).zip(WriteSize::by_key(spec, args));
            self.write_sizes.extend(sizes.map(|(nth, size)| (nth, size, spec)));
            self.add_copies(spec, args, first);
        }
        if !never_writes {
            self.write_command.get_or_insert(if is_script { DEL } else { spec });
        }
    }

    /// Notes the values that a write stores again. Its keys begin at `first`.
    fn add_copies(&mut self, spec: &CommandSpec, args: Args<'_>, first: usize) {
        use MultiKeyPlan::{Copy, Fetch, Move};
        let CommandRoute::Keys(plan @ (Copy | Move | Fetch)) = spec.route else { return };
        let target = spec.destination(args);
        let Some(nth) = spec.key_indices(args).position(|at| Some(at) == target) else { return };
        let is_whole = plan != Fetch || spec.traits.contains(CommandTraits::STORES_WHOLE_SOURCES);
        self.copies.push(ValueCopy {
            keys: first..self.keys.as_args().len(),
            destination: first + nth,
            is_whole,
            is_move: plan == Move,
            overwrites: match plan {
                // Its options are `REPLACE`, and another database.
                Copy => args.len() > 3,
                _ => !spec.traits.contains(CommandTraits::NO_OVERWRITE),
            },
        });
        if is_whole {
            self.needs |= TransactionNeeds::SPACE_FOR_COPIES;
        }
    }

    /// The indexes of the keys of which a request may leave little, in ascending order. A fast
    /// removal from a collection, such as `LPOP` or `HDEL`, usually leaves nearly all of it.
    pub(in crate::core::transaction) fn shrinking_keys(&self) -> impl Iterator<Item = usize> {
        let replaces = CommandTraits::REPLACES_KEYS | CommandTraits::REPLACES_BY_DEFAULT;
        self.write_sizes.iter().filter_map(move |(nth, size, spec)| {
            let removes = size.class == SpaceClass::Removes;
            let shrinks = match spec.group {
                CommandGroup::String => removes || spec.traits.intersects(replaces),
                CommandGroup::Generic => removes,
                _ => removes && !spec.flags.contains(CommandFlags::FAST),
            };
            shrinks.then_some(*nth)
        })
    }

    /// Adds writes to any keys, which are encoded in these arguments.
    pub(crate) fn add_unparsed_writes(&mut self, args: Args<'_>) {
        (self.scope, self.write_command) = (KeyScope::All, Some(DEL));
        self.any_flags |= CommandFlags::WRITE | CommandFlags::DENYOOM;
        self.write_size_on_each
            .add(WriteSize { bytes: args.bytes_len(), ..WriteSize::short(SpaceClass::Grows) });
    }

    /// Makes it use all keys if one of its own may have links.
    pub(crate) fn cover_links(&mut self, shard: &Shard) {
        if self.link_use != LinkUse::None
            && (self.scope == KeyScope::All || shard.may_have_links(self.keys.as_args().iter()))
        {
            self.scope = KeyScope::All;
            self.needs |= TransactionNeeds::CLIENT_CORE | TransactionNeeds::OWN_COMMIT;
            if self.link_use == LinkUse::Grows {
                self.write_size_on_each.add(WriteSize::short(SpaceClass::Grows));
            }
        }
    }

    /// Whether it must exchange the locks that it has just got for locks on all keys.
    pub(crate) fn needs_new_locks(&mut self, shard: &Shard) -> bool {
        let (scope, has_new_link) = (self.scope, self.needs.contains(TransactionNeeds::NEW_LINK));
        self.needs -= TransactionNeeds::NEW_LINK;
        self.cover_links(shard);
        has_new_link || self.scope != scope
    }

    /// Whether a request is certain to write, unlike a script that only may.
    pub(crate) fn is_certain_write(&self) -> bool {
        self.any_flags.contains(CommandFlags::WRITE)
    }

    /// Whether `maxmemory` may refuse a request, or a call of a script.
    pub(crate) fn may_allocate(&self) -> bool {
        self.any_flags.contains(CommandFlags::DENYOOM)
            || self.write_size_on_each.class == SpaceClass::Grows
    }

    /// The flags that all requests share, plus `WRITE` if any of them writes.
    pub(crate) fn flags(&self) -> CommandFlags {
        (!self.missing_flags - CommandFlags::WRITE) | self.any_flags & CommandFlags::WRITE
    }

    /// The memory that it has allocated, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.keys.memory_bytes()
            + self.write_sizes.capacity() * size_of::<(usize, WriteSize, &CommandSpec)>()
            + self.copies.capacity() * size_of::<ValueCopy>()
    }

    /// The plan for requests of this size, whose client also watches these keys.
    pub(crate) fn build<'k>(
        &self,
        home: &Core,
        mut bytes: usize,
        watched: impl Iterator<Item = &'k [u8]>,
    ) -> TransactionPlan {
        let keys = self.keys.as_args();
        TransactionPlan::new(home, (self.kind, self.scope), self.write_command, |plan| {
            plan.needs = self.needs;
            plan.add_keys(home, keys.iter());
            for key in watched {
                plan.add_keys(home, std::iter::once(key));
                plan.needs |= TransactionNeeds::CLIENT_CORE | TransactionNeeds::OWN_COMMIT;
                bytes += key.len();
            }
            let is_large =
                self.count > sizes::DIRECT_ITEMS_MAX.get() || bytes > sizes::DIRECT_BYTES_MAX.get();
            plan.needs.set(TransactionNeeds::SEVERAL_TURNS, is_large);
            if plan.writes() {
                plan.write_size_on_each = self.write_size_on_each;
                for &(nth, size, _) in &self.write_sizes {
                    let core = plan.keys.get(nth).map(|(core, _)| *core);
                    plan.add_write(
                        core.unwrap_or_else(|| home.colocation.shard_of_key(&keys[nth])),
                        size,
                    );
                }
            }
        })
    }
}
