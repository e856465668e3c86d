//! The releases of EagleDB, the formats of each, and the *feature version*, which says whose
//! formats a deployment may write.
//!
//! A new deployment has the newest feature version. An upgraded one keeps its own until `UPGRADE
//! FINALIZE`, so the previous release can still open its files and read its messages.
//!
//! | node | gets its feature version from | module |
//! | --- | --- | --- |
//! | a standalone primary | its data directory | [`state`] |
//! | its replicas | their primary, in the handshake | `crate::replication::replica::handshake` |
//! | a member of a cluster or failover group | the topology, by Raft | `crate::server::upgrade` |
//!
//! To change a format, raise its number in this release's row of [`RELEASES`], and write it only
//! if [`FeatureVersion::formats`] of the node has that number. `tests/changing.md` has the steps.

pub mod state;

use std::{fmt, num::ParseIntError, str::FromStr};

use serde::{Deserialize, Serialize};

/// A release of EagleDB.
#[derive(Clone, Copy, Debug)]
pub struct ReleaseSpec {
    /// Its number.
    pub number: &'static str,
    /// The newest formats that it reads. It writes them once its feature version is in effect.
    pub formats: FormatVersions,
}

/// The version of each format that one release passes to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatVersions {
    /// Pools.
    pub pool: u32,
    /// Saved search indexes.
    pub indexes: u32,
    /// The segments of a continuous backup.
    pub backup: u32,
    /// The commands and data types in the replication stream.
    pub stream: u32,
    /// The messages between nodes, and the Raft log.
    pub cluster: u32,
}

/// The releases that have introduced a feature version, beginning with version 1.
pub const RELEASES: &[ReleaseSpec] = &[
    ReleaseSpec {
        number: "0.1.0",
        formats: FormatVersions { pool: 10, indexes: 3, backup: 1, stream: 1, cluster: 1 },
    },
    ReleaseSpec {
        number: "0.2.0",
        formats: FormatVersions { pool: 10, indexes: 3, backup: 2, stream: 2, cluster: 2 },
    },
    ReleaseSpec {
        number: "0.3.0",
        formats: FormatVersions { pool: 11, indexes: 3, backup: 2, stream: 3, cluster: 3 },
    },
    ReleaseSpec {
        number: "0.5.0",
        formats: FormatVersions { pool: 12, indexes: 3, backup: 2, stream: 4, cluster: 4 },
    },
];

/// See the [module](self). The default is that of 0.1.0, which neither stores nor sends one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeatureVersion(u32);

impl FeatureVersion {
    /// The version of 0.1.0, and of all data that is older.
    pub const FIRST: Self = Self(1);
    /// The newest version that this program supports.
    pub const NEWEST: Self = Self(RELEASES.len() as u32);

    /// The version as a number.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0
    }

    /// The newest formats that a node may write with this version.
    #[must_use]
    pub fn formats(self) -> FormatVersions {
        RELEASES[self.clamp(Self::FIRST, Self::NEWEST).0 as usize - 1].formats
    }

    /// Whether sketches may exceed the limits of 0.1.0.
    pub(crate) fn allows_oversized_values(self) -> bool {
        self.formats().stream >= 2
    }

    /// Whether an index may have `LANGUAGE chinese`.
    pub(crate) fn allows_chinese_indexes(self) -> bool {
        self.formats().stream >= 3
    }

    /// Whether all nodes answer `#search fetch`.
    pub(crate) fn allows_document_fetch(self) -> bool {
        self.formats().cluster >= 3
    }

    /// Whether the topology has the public keys of its nodes.
    pub(crate) fn allows_node_keys(self) -> bool {
        self.formats().cluster >= 4
    }

    /// Whether the topology has the addresses that nodes announce only to clients.
    pub(crate) fn allows_client_endpoints(self) -> bool {
        self.formats().cluster >= 4
    }

    /// Whether a proposal can depend on the version of the shared users.
    pub(crate) fn allows_user_conditions(self) -> bool {
        self.formats().cluster >= 4
    }

    /// Whether a start of any release that opens the folder knows pending files.
    pub(crate) fn allows_pending_files(self) -> bool {
        self.formats().pool >= 12
    }

    /// Whether the topology has the settings of a failover group.
    pub(crate) fn allows_group_settings(self) -> bool {
        self.formats().cluster >= 4
    }

    /// Whether the topology records the slots that were taken without their keys.
    pub(crate) fn allows_taken_slots(self) -> bool {
        self.formats().cluster >= 4
    }

    /// Whether nodes tell each other of lost pub/sub messages.
    pub(crate) fn allows_loss_notices(self) -> bool {
        self.formats().cluster >= 4
    }

    pub(crate) fn is_first(&self) -> bool {
        *self == Self::FIRST
    }
}

impl Default for FeatureVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for FeatureVersion {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(|number: std::num::NonZeroU32| Self(number.get()))
    }
}

/// The release that a node runs. The default is 0.1.0, which does not report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRelease {
    /// Its version, as `eagle-node --version` prints it.
    pub version: String,
    /// The newest feature version that it supports.
    pub feature_version_max: FeatureVersion,
}

impl NodeRelease {
    /// The release of this program.
    #[must_use]
    pub fn current() -> Self {
        Self { version: crate::VERSION.to_owned(), feature_version_max: FeatureVersion::NEWEST }
    }
}

impl Default for NodeRelease {
    fn default() -> Self {
        Self { version: RELEASES[0].number.to_owned(), feature_version_max: FeatureVersion::FIRST }
    }
}

/// [`RELEASES`] as a Markdown table, for `eagle-node upgrade formats` and the manual.
#[must_use]
pub fn format_table() -> String {
    let mut table = "\
| release | feature version | pools | saved indexes | backups | stream | cluster messages |
| --- | --- | --- | --- | --- | --- | --- |
"
    .to_owned();
    for (version, ReleaseSpec { number, formats }) in (1..).zip(RELEASES) {
        let FormatVersions { pool, indexes, backup, stream, cluster } = formats;
        table += &format!(
            "| {number} | {version} | {pool} | {indexes} | {backup} | {stream} | {cluster} |\n"
        );
    }
    table
}
