//! Tests of upgrades: the feature version, and the way back to the previous release.

mod feature_version;
pub(crate) mod fixture;
mod password;
mod rollback;
