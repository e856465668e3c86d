//! Serializes values for a particular release of Redis or Valkey, where no encoding suits all:
//! hashes with expiring fields, streams, and listpacks with a boundary item ([`ListpackForm`]).

use std::{fmt, io::Read};

use super::{
    FOOTER_BYTES, ListpackForm, RdbFormat, convert_for_valkey, finish_payload,
    format::{AUX_TARGET, put_number, put_string},
    kind,
    packed::{BOUNDARY_ITEM_BYTES, convert_listpack},
    read::RdbReader,
    snapshot::{RdbItem, RdbParser},
    stream::convert_to_newest,
};

/// The server that is to read serialized data. Its text is like `redis-7.0` or `valkey-9.1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdbTarget {
    pub(crate) is_valkey: bool,
    version: [u16; 2],
}

impl RdbTarget {
    /// The oldest server that reads the data of EagleDB.
    pub const OLDEST: Self = Self { is_valkey: false, version: [7, 0] };

    /// The oldest server that reads all that EagleDB keeps of a stream.
    pub const REDIS_8_8: Self = Self { is_valkey: false, version: [8, 8] };

    /// Parses its text. A third number is ignored.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once('-')? {
            ("redis", version) => Self::new(false, version),
            ("valkey", version) => Self::new(true, version),
            _ => None,
        }
    }

    /// The server with a version such as `7.0.15`.
    #[must_use]
    pub fn new(is_valkey: bool, version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(Self { is_valkey, version: [numbers.next()??, numbers.next()??] })
    }

    /// The Redis or Valkey that wrote a snapshot, or for which EagleDB wrote it.
    pub fn of_snapshot(file: impl Read) -> Option<Self> {
        let (mut parser, mut target) = (RdbParser::new(file).ok()?, None);
        while let Ok(RdbItem::Aux { name, text }) = parser.next() {
            let text = String::from_utf8_lossy(&text);
            target = match &name[..] {
                b"redis-ver" => target.or(Self::new(false, &text)),
                b"valkey-ver" => Self::new(true, &text),
                b"eagle-ver" => None,
                AUX_TARGET => Self::parse(&text),
                _ => target,
            };
        }
        target
    }

    /// The only form that it reads.
    #[must_use]
    pub fn listpack_form(self) -> ListpackForm {
        let first_new = if self.is_valkey { [9, 1] } else { [8, 8] };
        if self.version < first_new { ListpackForm::Old } else { ListpackForm::New }
    }

    /// Whether it has the streams of [`Self::REDIS_8_8`].
    #[must_use]
    pub fn has_newest_streams(self) -> bool {
        !self.is_valkey && self.version >= Self::REDIS_8_8.version
    }

    /// The format for hashes with expiring fields.
    #[must_use]
    pub fn field_expiry_format(self) -> RdbFormat {
        if self.is_valkey && self.version[0] >= 9 { RdbFormat::Valkey } else { RdbFormat::Redis }
    }

    /// Whether it prints scores with 17 digits, rather than with the fewest.
    pub(crate) fn prints_17_digits(self) -> bool {
        self.version < [7, 2]
    }

    /// Converts a payload that this server wrote. `None` if it needs no conversion.
    #[must_use]
    pub fn convert(self, payload: &[u8]) -> Option<Vec<u8>> {
        match (*payload.first()?, self.field_expiry_format()) {
            (kind::HASH_METADATA, RdbFormat::Valkey) => convert_for_valkey(payload),
            (kind::STREAM_2, _) if self.has_newest_streams() => convert_to_newest(payload),
            _ => convert_listpacks(payload, self.listpack_form()),
        }
    }
}

impl fmt::Display for RdbTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor] = self.version;
        write!(f, "{}-{major}.{minor}", if self.is_valkey { "valkey" } else { "redis" })
    }
}

/// Converts a payload with a type of Redis 7.0 to this form. `None` if both forms are the same.
#[must_use]
pub fn convert_listpacks(payload: &[u8], form: ListpackForm) -> Option<Vec<u8>> {
    let value = &payload[..payload.len().checked_sub(FOOTER_BYTES)?];
    let mut reader = RdbReader(value);
    let kind = reader.byte()?;
    let count = match kind {
        kind::HASH_LISTPACK | kind::SORTED_SET_LISTPACK => 1,
        kind::LIST_QUICKLIST_2 | kind::STREAM | kind::STREAM_2 => reader.count()?,
        _ => return None,
    };
    let (mut out, mut copied) = (Vec::new(), 0);
    for _ in 0..count {
        if kind::is_stream(kind) {
            reader.skip_string()?;
        }
        let is_packed = kind != kind::LIST_QUICKLIST_2 || reader.number()? != kind::PLAIN_NODE;
        let (begin, mut node) = (value.len() - reader.0.len(), reader);
        if reader.skip_string()? > BOUNDARY_ITEM_BYTES[0]
            && is_packed
            && let Some(converted) = convert_listpack(&node.borrowed_string()?, form)
        {
            out.extend_from_slice(&value[copied..begin]);
            put_string(&mut out, &converted);
            copied = value.len() - reader.0.len();
        }
    }
    (copied > 0).then(|| {
        out.extend_from_slice(&value[copied..]);
        finish_payload(out)
    })
}

/// If a payload of this server holds a stream with a boundary item: the same without entries and
/// IDs, so that `XADD` and `XSETID` can complete it on any server. It keeps its consumer groups.
pub(crate) fn strip_unportable_entries(payload: &[u8]) -> Option<Vec<u8>> {
    /// The length, and the last, the first and the highest deleted ID.
    const CLEARED_NUMBERS: usize = 7;
    let mut reader = RdbReader(payload.strip_prefix(&[kind::STREAM_2])?);
    convert_listpacks(payload, ListpackForm::New)?;
    (0..2 * reader.count()?).try_for_each(|_| reader.skip_string().map(drop))?;
    let mut out = vec![kind::STREAM_2, 0];
    (0..CLEARED_NUMBERS).try_for_each(|_| reader.number().map(|_| put_number(&mut out, 0)))?;
    out.extend_from_slice(&reader.0[..reader.0.len().checked_sub(FOOTER_BYTES)?]);
    Some(finish_payload(out))
}
