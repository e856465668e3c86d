//! Command errors: a small enum, and the one function that turns it into Redis' error line.
//!
//! The texts are those of Redis 7.2. Storage errors are in `eagle_pmem`, with their details. Bugs
//! are assertions.

use crate::value::document::{path::PathError, read::JsonError};

/// A client error, or a command that the shard must reject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// The key holds another type.
    WrongType,
    /// Arguments out of order or unknown.
    Syntax,
    /// Not a 64-bit integer.
    NotInteger,
    /// Not a float.
    NotFloat,
    /// An integer argument outside of its range.
    OutOfRange,
    /// `INCR` and the like beyond 64 bits.
    Overflow,
    /// `DECRBY` of the smallest integer.
    DecrementOverflow,
    /// `INCRBYFLOAT` with a result that is NaN or infinite.
    NanOrInfinity,
    /// A string longer than `proto-max-bulk-len`.
    StringTooLong,
    /// A negative or too large offset.
    OffsetOutOfRange,
    /// The key does not exist (`RENAME`, `OBJECT`).
    NoSuchKey,
    /// An expiry that is zero, negative or out of range. With the name of the command, lower case.
    InvalidExpire(&'static str),
    /// `MOVE` or `COPY` of a key onto itself.
    SameObject,
    /// A database index beyond the configured count.
    DbOutOfRange,
    /// A database index that is not an integer.
    InvalidDbIndex,
    /// `SWAPDB` with a bad first index.
    InvalidFirstDbIndex,
    /// `SWAPDB` with a bad second index.
    InvalidSecondDbIndex,
    /// `SCAN` with a bad cursor.
    InvalidCursor,
    /// The memory is full.
    OutOfMemory,
    /// The pool (the shard's log file) is full, and its file cannot grow.
    PoolFull,
    /// A wrong number of arguments. With the name of the command, lower case.
    Arity(&'static str),
    /// A command over several keys that is given none. With its name, lower case.
    NoInputKey(&'static str),
    /// A longitude and latitude that cannot be stored, as the bits of two floats.
    InvalidCoordinates([u64; 2]),
    /// The command is slow and must continue in slices ([`crate::offload`]). Never sent to a
    /// client.
    Offload,
    /// An argument is not a valid JSON path.
    Path(PathError),
    /// An argument is not valid JSON.
    Json(JsonError),
    /// Any other line with its code (`ERR ...`), for errors of a single command.
    Message(&'static str),
}

/// The text of [`Error::OutOfMemory`].
pub const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";

/// The text of [`Error::PoolFull`].
pub const POOL_FULL: &str = "OOM command not allowed when the disk or 'pool-size-max' is full. \
                             Reads and deletes work.";

impl Error {
    /// Writes the line as Redis sends it, without the `-` and the line end.
    pub fn write(self, line: &mut String) {
        let text = match self {
            Self::WrongType => "WRONGTYPE Operation against a key holding the wrong kind of value",
            Self::Syntax => "ERR syntax error",
            Self::NotInteger => "ERR value is not an integer or out of range",
            Self::NotFloat => "ERR value is not a valid float",
            Self::OutOfRange => "ERR value is out of range",
            Self::Overflow => "ERR increment or decrement would overflow",
            Self::DecrementOverflow => "ERR decrement would overflow",
            Self::NanOrInfinity => "ERR increment would produce NaN or Infinity",
            Self::StringTooLong => "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
            Self::OffsetOutOfRange => "ERR offset is out of range",
            Self::NoSuchKey => "ERR no such key",
            Self::InvalidExpire(name) => {
                line.push_str("ERR invalid expire time in '");
                line.push_str(name);
                "' command"
            }
            Self::SameObject => "ERR source and destination objects are the same",
            Self::DbOutOfRange => "ERR DB index is out of range",
            Self::InvalidDbIndex => "ERR invalid DB index",
            Self::InvalidFirstDbIndex => "ERR invalid first DB index",
            Self::InvalidSecondDbIndex => "ERR invalid second DB index",
            Self::InvalidCursor => "ERR invalid cursor",
            Self::OutOfMemory => OUT_OF_MEMORY,
            Self::PoolFull => POOL_FULL,
            Self::Arity(name) => {
                line.push_str("ERR wrong number of arguments for '");
                line.push_str(name);
                "' command"
            }
            Self::NoInputKey(name) => {
                line.push_str("ERR at least 1 input key is needed for '");
                line.push_str(name);
                "' command"
            }
            Self::InvalidCoordinates(bits) => {
                let [longitude, latitude] = bits.map(f64::from_bits);
                line.push_str(&format!(
                    "ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"
                ));
                ""
            }
            Self::Path(error) => {
                line.push_str(&error.to_string());
                ""
            }
            Self::Json(error) => {
                line.push_str(&error.to_string());
                ""
            }
            Self::Offload => "ERR the command runs on another thread",
            Self::Message(text) => text,
        };
        line.push_str(text);
    }
}
