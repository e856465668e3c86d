//! A case-insensitive hash table from command names to specs.
//!
//! ```text
//!            name, lower case       hash of prefix and length     entry: prefix │ spec
//!  "GeTrAnGe" ───────────────▶ prefix "getrange", length 8 ─────────▶ first free or equal slot
//! ```
//!
//! The prefix is the first eight bytes of the name in lower case, as a `u64`. Prefix and length are
//! hashed into an open-addressed table, which is at most a quarter full. Names are compared only if
//! the prefixes are equal, so a lookup takes a few nanoseconds and copies nothing. Containers (such
//! as `CLIENT`) have few subcommands, which are searched linearly.

use crate::spec::CommandSpec;

/// No command has a longer name.
const NAME_LEN_MAX: usize = 32;

/// Command specs by name.
#[derive(Debug)]
pub struct SpecLookup {
    /// The slots of the table. Their number is a power of two.
    slots: Box<[LookupEntry]>,
    /// The shift that turns a hash into an index of this table; see [`home_slot`].
    shift: u32,
}

/// A spec and the prefix of its name. A slot without a spec is empty.
#[derive(Clone, Copy, Debug)]
struct LookupEntry {
    prefix: u64,
    spec: Option<&'static CommandSpec>,
    /// The index of the spec.
    index: u16,
}

impl SpecLookup {
    /// Builds the table. Panics if two specs have the same name, or if a name is longer than 32
    /// bytes or not in lower case.
    #[must_use]
    pub fn new(specs: impl IntoIterator<Item = &'static CommandSpec>) -> Self {
        let specs: Vec<_> = specs.into_iter().collect();
        let len = (specs.len() * 4).next_power_of_two().max(2);
        let mut lookup = Self {
            slots: vec![LookupEntry { prefix: 0, spec: None, index: 0 }; len].into_boxed_slice(),
            shift: u64::BITS - len.ilog2(),
        };
        for (index, spec) in specs.into_iter().enumerate() {
            let name = spec.name.as_bytes();
            assert!(
                !name.is_empty() && name.len() <= NAME_LEN_MAX,
                "name of a command: {}",
                spec.name
            );
            assert!(
                name.iter().all(|byte| !byte.is_ascii_uppercase()),
                "lower case: {}",
                spec.name
            );
            assert!(lookup.find(name).is_none(), "two commands are named {}", spec.name);
            let prefix = prefix(name);
            let mut at = home_slot(prefix, name.len(), lookup.shift);
            while lookup.slots[at].spec.is_some() {
                at = (at + 1) % len;
            }
            lookup.slots[at] = LookupEntry { prefix, spec: Some(spec), index: index as u16 };
        }
        lookup
    }

    /// The spec of the command `name`, ignoring case.
    #[inline]
    #[must_use]
    pub fn find(&self, name: &[u8]) -> Option<&'static CommandSpec> {
        self.find_entry(name)?.spec
    }

    /// The index of the command `name`, ignoring case, among the specs given to [`Self::new`].
    #[inline]
    #[must_use]
    pub fn position(&self, name: &[u8]) -> Option<usize> {
        self.find_entry(name).map(|entry| usize::from(entry.index))
    }

    #[inline]
    fn find_entry(&self, name: &[u8]) -> Option<&LookupEntry> {
        if name.len() > NAME_LEN_MAX {
            return None;
        }
        let prefix = prefix(name);
        let mut at = home_slot(prefix, name.len(), self.shift);
        loop {
            let found = &self.slots[at];
            let spec = found.spec?;
            // The prefix covers a whole name of up to eight bytes.
            let same = found.prefix == prefix && spec.name.len() == name.len();
            if same
                && (name.len() <= 8 || spec.name.as_bytes()[8..].eq_ignore_ascii_case(&name[8..]))
            {
                return Some(found);
            }
            at = (at + 1) & (self.slots.len() - 1);
        }
    }
}

/// The spec of the subcommand `name` of a container, ignoring case.
#[must_use]
pub fn subcommand(container: &'static CommandSpec, name: &[u8]) -> Option<&'static CommandSpec> {
    // After the container's name and the bar.
    let start = container.name.len() + 1;
    container
        .subcommands
        .iter()
        .find(|spec| spec.name.as_bytes()[start..].eq_ignore_ascii_case(name))
}

/// The first eight bytes in lower case, padded with zeros.
#[inline]
fn prefix(name: &[u8]) -> u64 {
    let prefix = match (name, name.len()) {
        ([a, b, c, d, e, f, g, h, ..], _) => u64::from_le_bytes([*a, *b, *c, *d, *e, *f, *g, *h]),
        // Two overlapping halves, which are equal where they overlap.
        ([a, b, c, d, ..], len) => {
            let first = u32::from_le_bytes([*a, *b, *c, *d]);
            let [.., a, b, c, d] = name else { unreachable!("at least four") };
            let last = u32::from_le_bytes([*a, *b, *c, *d]);
            u64::from(first) | u64::from(last) << (8 * (len - 4))
        }
        ([a, b, c], _) => u64::from_le_bytes([*a, *b, *c, 0, 0, 0, 0, 0]),
        ([a, b], _) => u64::from_le_bytes([*a, *b, 0, 0, 0, 0, 0, 0]),
        ([a], _) => u64::from(*a),
        ([], _) => 0,
    };
    lower_case(prefix)
}

/// Converts eight bytes to ASCII lower case at once (SWAR).
#[inline]
const fn lower_case(bytes: u64) -> u64 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    // Adding carries into the highest bit of a byte if its lower seven bits are at least `A`, or
    // beyond `Z`.
    let seven = bytes & (0x7f * ONES);
    let from_a = seven + (0x80 - b'A' as u64) * ONES;
    let beyond_z = seven + (0x7f - b'Z' as u64) * ONES;
    let is_upper = (from_a ^ beyond_z) & !bytes & (0x80 * ONES);
    bytes | is_upper >> 2
}

/// The first slot to probe.
#[inline]
fn home_slot(prefix: u64, len: usize, shift: u32) -> usize {
    // Fibonacci hashing: the high bits of the product depend on all bits of the word.
    ((prefix ^ len as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> shift) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    static COMMANDS: [CommandSpec; 5] = [
        CommandSpec { name: "get", ..CommandSpec::BLANK },
        CommandSpec { name: "incrby", ..CommandSpec::BLANK },
        CommandSpec { name: "incrbyfloat", ..CommandSpec::BLANK },
        CommandSpec { name: "pexpiretime", ..CommandSpec::BLANK },
        CommandSpec {
            name: "object",
            subcommands: &[CommandSpec { name: "object|freq", ..CommandSpec::BLANK }],
            ..CommandSpec::BLANK
        },
    ];

    #[test]
    fn names_are_found_in_any_case() {
        // Every spec is found by its name in lower, upper and mixed case. Names with the same head
        // and long names are distinguished.
        let lookup = SpecLookup::new(&COMMANDS);
        let find = |name: &str| lookup.find(name.as_bytes()).map(|spec| spec.name);
        for spec in &COMMANDS {
            assert_eq!(find(spec.name), Some(spec.name));
            assert_eq!(find(&spec.name.to_uppercase()), Some(spec.name));
        }
        assert_eq!(find("gEt"), Some("get"));
        for unknown in ["", "ge", "gets", "incrbyflo", "incrbyfloaT2", "pexpirexxxx", "get\0"] {
            assert_eq!(find(unknown), None, "{unknown}");
        }
        assert_eq!(find(&"x".repeat(1000)), None);
    }

    #[test]
    fn swar_lower_case_matches_bytewise_conversion() {
        // Every byte value, at every position.
        for byte in 0..=u8::MAX {
            for position in 0..8 {
                let mut bytes = *b"aZ\x80[@z\xc1A";
                bytes[position] = byte;
                let expected = bytes.map(|byte| byte.to_ascii_lowercase());
                assert_eq!(lower_case(u64::from_le_bytes(bytes)).to_le_bytes(), expected);
            }
        }
    }

    #[test]
    fn subcommands_are_found_by_their_own_name() {
        // OBJECT FREQ is found by `freq`, not by a part of it and not by its full name.
        let object = &COMMANDS[4];
        assert_eq!(subcommand(object, b"FrEq").map(|spec| spec.name), Some("object|freq"));
        assert!(subcommand(object, b"fre").is_none());
        assert!(subcommand(object, b"object|freq").is_none());
    }

    #[test]
    #[should_panic(expected = "two commands are named get")]
    fn a_duplicate_command_name_panics() {
        let _ = SpecLookup::new(COMMANDS.iter().chain(&COMMANDS));
    }
}
