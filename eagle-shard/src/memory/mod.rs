//! Memory management of a shard: `maxmemory`, free space in the log, eviction and expiry.

pub(crate) mod access_time;
pub mod admission;
mod appends;
pub(crate) mod evict;
pub(crate) mod expire;
pub mod footprint;
pub mod free_space;
pub(crate) mod limit;
mod pool_eviction;
pub mod pool_limit;
pub mod reservation;
mod tiered;
mod transit;
pub mod write_size;
