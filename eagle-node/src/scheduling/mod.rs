//! The scheduling policy: which thread does a piece of work. It only affects speed, because all
//! paths give the same result. It knows no core or session, and reads no clock.
//!
//! | module | decides |
//! | --- | --- |
//! | `load` | how busy a thread is: the one measure that the others use |
//! | `path` | whether a request holds other cores, is shipped, or uses messages and locks |
//! | [`placement`] | the core of a connection |
//! | `spin` | whether an idle thread spins or sleeps |
//!
//! `core::dispatch::paths` knows which paths are possible, and `core::moves::steering` supplies the
//! inputs. A rule belongs here only if it gains a tenth on some host (`eagle-bench cores`).

pub(crate) mod load;
pub(crate) mod path;
pub mod placement;
pub(crate) mod spin;

/// Requests on several shards cost up to three times as much CPU time when many threads make them.
/// So spreading them gains nothing with fewer cores than this.
pub(crate) const SPREAD_CORES_MIN: u16 = 4;

/// What a node runs on.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostSize {
    /// Its cores, each with a shard and a thread.
    pub cores: u16,
    /// The CPUs that they may use.
    pub cpus: u16,
}

impl HostSize {
    /// Whether no threads share a CPU.
    #[inline]
    pub(crate) fn has_own_cpus(self) -> bool {
        self.cpus >= self.cores.max(1)
    }

    /// Whether it reaches [`SPREAD_CORES_MIN`].
    #[inline]
    pub(crate) fn is_large(self) -> bool {
        self.cores.min(self.cpus) >= SPREAD_CORES_MIN
    }
}
