//! Random numbers from the operating system, for seeds and ids.

use std::hash::{BuildHasher, Hasher, RandomState};

/// An unpredictable number from the system.
pub(crate) fn entropy() -> u64 {
    RandomState::new().build_hasher().finish()
}
