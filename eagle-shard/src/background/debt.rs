//! Debts: the background work that commands have caused, and that slices do beyond their budget.
//!
//! A saturated core runs thousands of commands between two slices, so a fixed budget cannot keep
//! up. All debts follow the same rules:
//!
//! 1. A command adds to the debt of each task that it makes work for.
//! 2. Each slice pays the debt, up to a limit that keeps the turn short. The rest is carried over,
//!    up to [`PAYMENTS_MAX`] payments.
//! 3. The debt of a task that has no work ready is cancelled.

use crate::shard::Shard;

/// A debt is limited to this many payments, so that one large write slows only a few turns.
const PAYMENTS_MAX: u64 = 20;
/// A task's share of the budget covers a smaller debt, in records.
const RECORDS_MIN: u64 = 16;

/// The tasks that have a debt. It counts records of a [`WorkBudget`](super::WorkBudget).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Debt {
    KeyExpiry,
    FieldExpiry,
    ColdWork,
    LazyFree,
    MemoryRelease,
    Checkpoint,
    IndexBuild,
    IndexSave,
    VectorLinks,
    /// It counts the bytes that writers have reserved. [`Shard::compact`] pays it.
    Compaction,
}

impl Debt {
    const COUNT: usize = Self::Compaction as usize + 1;

    /// The most that one slice pays.
    pub(crate) const fn payment_max(self) -> u64 {
        match self {
            // A few milliseconds.
            Self::KeyExpiry | Self::FieldExpiry | Self::LazyFree | Self::Checkpoint => 1 << 15,
            Self::ColdWork => 1 << 12,
            // A gigabyte. Releasing pages is much faster than the turn that has filled as many.
            Self::MemoryRelease => 1 << 20,
            // As much as a slice of an idle core, because a document may be large.
            Self::IndexBuild | Self::IndexSave => 1 << 9,
            // About 2 ms. A link takes several times as long as the commands that cause it.
            Self::VectorLinks => 1 << 13,
            // Dead records are skipped by their flags, and copying the live ones between them takes
            // about 50 to 100 us.
            Self::Compaction => 205 << 10,
        }
    }
}

/// What commands have done since the last slice.
#[derive(Clone, Copy, Default)]
struct DebtCauses {
    key_expiries: u64,
    field_expiries: u64,
    appended_records: u64,
    appended_bytes: u64,
    indexed_keys: u64,
    /// In records, because only a graph knows its costs.
    vector_links: u64,
}

/// A debt in records: what adds to it, and the task that pays it.
struct DebtRule {
    debt: Debt,
    charge: fn(DebtCauses) -> u64,
    /// Returns the budget used, which is less than it got only if no more work is ready.
    pay: fn(&mut Shard, usize) -> usize,
}

/// In the order of payment: a checkpoint begins only when nothing is left to sweep.
const RULES: &[DebtRule] = &[
    DebtRule {
        debt: Debt::KeyExpiry,
        // A removal costs less once over a sixteenth of the keys that a sweep reads have expired.
        charge: |causes| 3 * causes.key_expiries,
        pay: Shard::expire_keys_if_active,
    },
    DebtRule {
        debt: Debt::FieldExpiry,
        charge: |causes| 3 * causes.field_expiries,
        pay: |shard, records| {
            let done = shard.expire_fields_if_active(records);
            done + shard.field_expiries.free_flushed(records.saturating_sub(done))
        },
    },
    DebtRule {
        debt: Debt::ColdWork,
        // A key with an expiry is visited by several walks of its extent.
        charge: |causes| 4 * causes.key_expiries + causes.appended_records,
        pay: |shard, records| shard.run_cold_work(shard.now, records),
    },
    DebtRule {
        debt: Debt::LazyFree,
        // A record may have to be swept together with its indexes.
        charge: |causes| 2 * causes.appended_records,
        pay: Shard::sweep_lazy_free,
    },
    DebtRule {
        debt: Debt::MemoryRelease,
        // It releases 1 KiB per record, so twice what was appended.
        charge: |causes| causes.appended_bytes / 512,
        pay: |shard, records| if shard.release_free_memory(records) { records } else { 0 },
    },
    DebtRule {
        debt: Debt::Checkpoint,
        // It writes 1 KiB per record. So it ends long before the size of the index is appended,
        // when the next may be due.
        charge: |causes| causes.appended_bytes / 256,
        pay: Shard::continue_checkpoint,
    },
    DebtRule {
        debt: Debt::IndexBuild,
        // New keys lengthen the scans, and fill the indexes that the next flush drops.
        charge: |causes| causes.appended_records,
        pay: |shard, records| {
            let mut done = shard.free_dropped_indexes(records);
            done += shard.build_indexes(records.saturating_sub(done));
            done + shard.build_relation_index(records.saturating_sub(done))
        },
    },
    DebtRule {
        debt: Debt::IndexSave,
        // That writes 2 KiB. A save is aborted if all documents change before it ends.
        charge: |causes| 8 * causes.indexed_keys,
        pay: Shard::continue_index_save,
    },
    DebtRule {
        debt: Debt::VectorLinks,
        charge: |causes| causes.vector_links,
        // A graph cannot change while it is being saved.
        pay: |shard, records| {
            let done = shard.link_searched_vectors(records);
            done + shard.continue_index_save(records.saturating_sub(done))
        },
    },
];

/// The debts of a shard.
#[derive(Default)]
pub(crate) struct DebtLedger {
    owed: [u64; Debt::COUNT],
    /// The shard's counters at the last slice.
    charged: DebtCauses,
}

impl DebtLedger {
    #[inline]
    pub(crate) fn add(&mut self, debt: Debt, amount: u64) {
        self.owed[debt as usize] += amount;
    }

    #[inline]
    pub(crate) fn owed(&self, debt: Debt) -> u64 {
        self.owed[debt as usize]
    }

    /// Whether a debt is above half of its limit.
    pub(crate) fn is_far_behind(&self, debt: Debt) -> bool {
        self.owed(debt) > PAYMENTS_MAX / 2 * debt.payment_max()
    }

    /// Removes and returns what this slice has to pay.
    pub(crate) fn take_payment(&mut self, debt: Debt) -> u64 {
        let owed = self.owed(debt).min(PAYMENTS_MAX * debt.payment_max());
        let payment = owed.min(debt.payment_max());
        self.owed[debt as usize] = owed - payment;
        payment
    }

    pub(crate) fn cancel(&mut self, debt: Debt) {
        self.owed[debt as usize] = 0;
    }
}

impl Shard {
    /// Charges the commands since the last slice, and pays the debts that count records.
    pub(super) fn pay_debts(&mut self) {
        let causes = self.take_debt_causes();
        for &DebtRule { debt, charge, pay } in RULES {
            // Otherwise the last slice may be a whole tick ago, and the budget gets a try first.
            if self.scheduler.is_behind {
                self.scheduler.debts.add(debt, charge(causes));
            }
            let payment = self.scheduler.debts.take_payment(debt);
            if payment >= RECORDS_MIN && (pay(self, payment as usize) as u64) < payment {
                self.scheduler.debts.cancel(debt);
            }
        }
    }

    fn take_debt_causes(&mut self) -> DebtCauses {
        let totals = DebtCauses {
            key_expiries: self.scheduler.key_expiries,
            field_expiries: self.scheduler.field_expiries,
            appended_records: self.log.latest_version(),
            appended_bytes: self.log.position().raw(),
            indexed_keys: self.search.indexed_keys,
            vector_links: 0,
        };
        let last = std::mem::replace(&mut self.scheduler.debts.charged, totals);
        DebtCauses {
            key_expiries: totals.key_expiries - last.key_expiries,
            field_expiries: totals.field_expiries - last.field_expiries,
            appended_records: totals.appended_records.saturating_sub(last.appended_records),
            appended_bytes: totals.appended_bytes.saturating_sub(last.appended_bytes),
            indexed_keys: totals.indexed_keys.saturating_sub(last.indexed_keys),
            vector_links: self.take_link_debt(),
        }
    }
}
