//! IDs of nodes, groups (each a primary with its replicas) and slot migrations: 40 hexadecimal
//! digits, as in Redis Cluster.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

macro_rules! names {
    ($(#[$about:meta] $name:ident)+) => {$(
        #[$about]
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name([u8; 20]);

        impl $name {
            /// Creates an ID from random bytes.
            #[must_use]
            pub const fn new(random: [u8; 20]) -> Self {
                Self(random)
            }

            /// Its bytes.
            #[must_use]
            pub const fn bytes(self) -> [u8; 20] {
                self.0
            }
        }

        impl FromStr for $name {
            type Err = &'static str;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                parse(text).map(Self).ok_or("a name has 40 hexadecimal digits")
            }
        }

        impl TryFrom<String> for $name {
            type Error = &'static str;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.to_string()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                let (high, low) = self.0.split_at(16);
                let high = u128::from_be_bytes(high.try_into().expect("16 bytes"));
                let low = u32::from_be_bytes(low.try_into().expect("4 bytes"));
                write!(out, "{high:032x}{low:08x}")
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, out)
            }
        }
    )+};
}

names! {
    /// A node's ID: `CLUSTER MYID`.
    NodeId
    /// A group's ID: `CLUSTER MYSHARDID`.
    GroupId
    /// A slot migration's ID: `CLUSTER GETSLOTMIGRATIONS`.
    MigrationId
}

impl NodeId {
    /// The node's Raft ID: its first 8 bytes, and never 0.
    #[must_use]
    pub fn raft_id(self) -> u64 {
        let first = self.0.first_chunk().expect("20 bytes");
        u64::from_be_bytes(*first).max(1)
    }

    pub(super) fn lowest_with_raft_id(raft_id: u64) -> Self {
        let mut bytes = [0; 20];
        if raft_id > 1 {
            bytes[..8].copy_from_slice(&raft_id.to_be_bytes());
        }
        Self(bytes)
    }
}

fn parse(text: &str) -> Option<[u8; 20]> {
    if text.len() != 40 || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let mut bytes = [0; 20];
    for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_survive_a_round_trip() {
        // 40 digits survive a round trip. Fewer, more, and other letters are rejected.
        let text = "07c37dfeb235213a872192d90877d0cd55635b91";
        let id: NodeId = text.parse().expect("a name");
        assert_eq!(id.to_string(), text);
        assert_eq!(id.raft_id(), 0x07c3_7dfe_b235_213a);
        assert_eq!(NodeId::new([0; 20]).raft_id(), 1);
        for wrong in ["", &text[1..], &format!("{text}0"), &text.replace('f', "g"), &"é".repeat(20)]
        {
            assert!(wrong.parse::<GroupId>().is_err(), "{wrong}");
        }
    }
}
