//! DEBUG POPULATE: creates string keys in bulk, each on the core that owns it.

use std::io::Write as _;

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::error::Error;

use crate::core::Core;
use crate::core::call::CoreCall;

/// The parsed arguments of DEBUG POPULATE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PopulateArgs<'a> {
    count: u64,
    prefix: &'a [u8],
    /// The length of each value in bytes; 0 means no padding or truncation.
    value_len: usize,
}

impl<'a> PopulateArgs<'a> {
    /// `DEBUG POPULATE count [prefix] [size]`.
    ///
    /// # Errors
    /// If a count or size is negative or not an integer.
    pub(super) fn parse(args: Args<'a>) -> Result<Self, Error> {
        let number = |at: usize| {
            let number = args.get(at).map_or(Some(0), eagle_resp::number::parse_i64);
            let number = number.and_then(|number| u64::try_from(number).ok());
            number.ok_or(Error::Message("ERR value is out of range, must be positive"))
        };
        let (count, value_len) = (number(2)?, number(4)?);
        Ok(Self { count, prefix: args.get(3).unwrap_or(b"key"), value_len: value_len as usize })
    }

    /// Whether the requested value length exceeds `bytes`.
    pub(super) fn has_values_longer_than(&self, bytes: u64) -> bool {
        self.value_len as u64 > bytes
    }

    /// Creates the keys that this core owns, in the caller's database. Existing keys are not
    /// changed.
    ///
    /// # Errors
    /// If memory runs out.
    pub(super) fn create_keys(&self, core: &mut Core, call: &CoreCall<'_>) -> Result<(), Error> {
        let (mut key, mut value) = (Vec::new(), Vec::new());
        for number in 0..self.count {
            key.clear();
            key.extend_from_slice(self.prefix);
            let _ = write!(key, ":{number}");
            if !core.owns_key(&key) {
                continue;
            }
            value.clear();
            let _ = write!(value, "value:{number}");
            if self.value_len > 0 {
                value.resize(self.value_len, 0);
            }
            let args: OwnedArgs = [&b"SET"[..], &key, &value, b"NX"].into_iter().collect();
            // Executes the command on this core's shard, and drops its reply.
            core.write_internal(args.as_args(), call.db, call.now)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::test_node::TestNode;
    use crate::config::{AllowedClients, Config};

    #[test]
    fn keys_and_values_are_those_of_redis() {
        // Recorded from redis-server 7.0.15 and run on two shards. Existing keys are not changed.
        let mut fixture = TestNode::new(
            2,
            Config { enable_debug_command: AllowedClients::Local, ..Config::default() },
        );
        let client = fixture.connect(0);
        let positive = "-ERR value is out of range, must be positive";
        for (request, reply) in [
            ("SET key:7 mine", "+OK"),
            ("DEBUG POPULATE 100", "+OK"),
            ("DBSIZE", ":100"),
            ("GET key:7", "$4\r\nmine"),
            ("GET key:99", "$8\r\nvalue:99"),
            ("DEBUG POPULATE 3 pre 5", "+OK"),
            ("GET pre:2", "$5\r\nvalue"),
            ("DEBUG POPULATE 2 long 9", "+OK"),
            ("GET long:1", "$9\r\nvalue:1\0\0"),
            ("DEBUG POPULATE 0", "+OK"),
            ("DBSIZE", ":105"),
            ("DEBUG POPULATE abc", positive),
            ("DEBUG POPULATE -1", positive),
            ("DEBUG POPULATE 1 a -5", positive),
        ] {
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
    }
}
