//! The options of a series, and the directives that give their defaults.

use eagle_resp::{
    Args,
    number::{parse_f64, parse_i64},
};

use super::{
    TIME_MAX,
    aggregate::{AggregatorKind, BucketGrid},
    rules::RULES_MAX,
};
use crate::{
    call::is_keyword,
    error::Error,
    spec::{DirectiveRange, TypeDirective},
    value::{defaults::ValueDefaults, packed::write_item},
};

pub(super) const CHUNK_BYTES: (u64, u64) = (48, 1 << 20);
const POLICY_NAMES: [&str; 6] = ["block", "last", "first", "min", "max", "sum"];
pub(super) const ENCODINGS: [&str; 2] = ["compressed", "uncompressed"];

pub(super) const DIRECTIVES: &[&TypeDirective] =
    &[&CHUNK_SIZE, &COMPACTION, &DUPLICATES, &ENCODING, &IGNORED_TIME, &IGNORED_CHANGE, &RETENTION];

const RETENTION: TypeDirective = TypeDirective {
    name: "ts-retention-policy",
    alias: None,
    arguments: &["RETENTION_POLICY"],
    range: DirectiveRange::Integer(0, i64::MAX),
    default: 0.0,
    doc: "RETENTION of new time series",
    long_doc: "For how many milliseconds a new time series keeps its samples. 0 is forever.",
};
const CHUNK_SIZE: TypeDirective = TypeDirective {
    name: "ts-chunk-size-bytes",
    arguments: &["CHUNK_SIZE_BYTES"],
    range: DirectiveRange::Integer(CHUNK_BYTES.0 as i64, CHUNK_BYTES.1 as i64),
    default: 4096.0,
    doc: "CHUNK_SIZE of new time series",
    long_doc: "The CHUNK_SIZE of a new time series. It is rounded up to a multiple of 8.",
    ..RETENTION
};
pub(super) const COMPACTION: TypeDirective = TypeDirective {
    name: "ts-compaction-policy",
    arguments: &["COMPACTION_POLICY"],
    range: DirectiveRange::Text(["", "avg:1M:7d"], |text| {
        parse_default_rules(text).is_none().then_some("rules look like avg:1M:7d;max:1h:0m")
    }),
    doc: "rules of time series that a sample creates",
    long_doc: "The compaction rules of a time series that TS.ADD, TS.INCRBY or TS.DECRBY creates, \
        separated by semicolons: aggregator:duration:retention[:alignment]. Each time has a unit: \
        m (milliseconds), s, M (minutes), h or d.",
    ..RETENTION
};
const DUPLICATES: TypeDirective = TypeDirective {
    name: "ts-duplicate-policy",
    arguments: &["DUPLICATE_POLICY"],
    range: DirectiveRange::Choice(&POLICY_NAMES),
    doc: "DUPLICATE_POLICY of new time series",
    long_doc: "What a new time series does with a second sample for the same time.",
    ..RETENTION
};
const ENCODING: TypeDirective = TypeDirective {
    name: "ts-encoding",
    arguments: &["ENCODING", "CHUNK_TYPE"],
    range: DirectiveRange::Choice(&ENCODINGS),
    doc: "ENCODING for ts-compaction-policy",
    long_doc: "The encoding in RDB files of a time series that ts-compaction-policy creates.",
    ..RETENTION
};
const IGNORED_TIME: TypeDirective = TypeDirective {
    name: "ts-ignore-max-time-diff",
    arguments: &["IGNORE_MAX_TIME_DIFF"],
    doc: "milliseconds of IGNORE for new time series",
    long_doc: "A new time series with the duplicate policy last ignores a similar sample within \
        this many milliseconds of its latest.",
    ..RETENTION
};
const IGNORED_CHANGE: TypeDirective = TypeDirective {
    name: "ts-ignore-max-val-diff",
    arguments: &["IGNORE_MAX_VAL_DIFF"],
    range: DirectiveRange::Text(["0", "0.5"], |text| {
        (!text.parse().is_ok_and(|it: f64| it >= 0.0)).then_some("argument must be 0 or more")
    }),
    doc: "difference of IGNORE for new time series",
    long_doc: "The largest difference of values that are similar for ts-ignore-max-time-diff.",
    ..RETENTION
};

/// What happens to a second sample for a time, with its number in pools and RDB files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DuplicatePolicy {
    Block = 1,
    Last,
    First,
    Min,
    Max,
    Sum,
}

impl DuplicatePolicy {
    const ALL: [Self; 6] = [Self::Block, Self::Last, Self::First, Self::Min, Self::Max, Self::Sum];

    pub(super) fn from_number(number: u64) -> Option<Self> {
        Self::ALL.get(number.checked_sub(1)? as usize).copied()
    }

    fn parse(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| name.eq_ignore_ascii_case(policy.name().as_bytes()))
    }

    /// The value of this option, if it is given.
    pub(super) fn from_option(args: Args<'_>, option: &str) -> Result<Option<Self>, Error> {
        let Some(rest) = after(args, option) else { return Ok(None) };
        let name = rest.get(0).ok_or(tsdb!("Couldn't parse DUPLICATE_POLICY"))?;
        Self::parse(name).map(Some).ok_or(tsdb!("Unknown DUPLICATE_POLICY"))
    }

    pub(super) fn configured(defaults: &ValueDefaults) -> Self {
        defaults.text(&DUPLICATES).and_then(|it| Self::parse(it.as_bytes())).unwrap_or(Self::Block)
    }

    pub(super) fn name(self) -> &'static str {
        POLICY_NAMES[self as usize - 1]
    }

    pub(super) fn merge(self, old: f64, new: f64) -> Result<f64, Error> {
        match self {
            Self::Block => Err(tsdb!(
                "Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK \
                 mode"
            )),
            Self::Last => Ok(if new.is_nan() { old } else { new }),
            Self::First => Ok(if old.is_nan() { new } else { old }),
            _ if old.is_nan() != new.is_nan() => Err(tsdb!(
                "Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK \
                 mode, or either current or new value is NaN and DUPLICATE_POLICY is MAX/MIN/SUM"
            )),
            Self::Min => Ok(if old < new { old } else { new }),
            Self::Max => Ok(if old > new { old } else { new }),
            Self::Sum => Ok(old + new),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SeriesOptions {
    /// In milliseconds before the latest sample. 0 is forever.
    pub(super) retention: u64,
    pub(super) chunk_bytes: u64,
    pub(super) is_compressed: bool,
    /// `None` in a series from an older Redis, which uses the directive.
    pub(super) policy: Option<DuplicatePolicy>,
    /// A sample is ignored if it is this close to the latest, in time and value.
    pub(super) ignore: (u64, f64),
}

impl SeriesOptions {
    pub(super) fn configured(defaults: &ValueDefaults) -> Self {
        let integer = |directive| (defaults.get(directive) as u64).min(TIME_MAX);
        Self {
            retention: integer(&RETENTION),
            chunk_bytes: integer(&CHUNK_SIZE).next_multiple_of(8),
            is_compressed: defaults.text(&ENCODING) != Some(ENCODINGS[1]),
            policy: Some(DuplicatePolicy::configured(defaults)),
            ignore: (integer(&IGNORED_TIME), defaults.get(&IGNORED_CHANGE)),
        }
    }

    /// Sets the options that are given.
    pub(super) fn parse(mut self, args: Args<'_>) -> Result<Self, Error> {
        let integer = |rest: Args<'_>| rest.get(0).and_then(parse_i64);
        if let Some(rest) = after(args, "RETENTION") {
            let retention = integer(rest).ok_or(tsdb!("Couldn't parse RETENTION"))?.try_into();
            self.retention = retention.or(Err(Error::Message("TSDB: Couldn't parse RETENTION")))?;
        }
        if let Some(rest) = after(args, "CHUNK_SIZE") {
            let bytes = integer(rest).ok_or(tsdb!("Couldn't parse CHUNK_SIZE"))?.cast_unsigned();
            if !(CHUNK_BYTES.0..=CHUNK_BYTES.1).contains(&bytes) || !bytes.is_multiple_of(8) {
                return Err(tsdb!(
                    "CHUNK_SIZE value must be a multiple of 8 in the range [48 .. 1048576]"
                ));
            }
            self.chunk_bytes = bytes;
        }
        self.is_compressed = match after(args, "ENCODING").map(|it| it.get(0).unwrap_or_default()) {
            Some(name) if is_keyword(name, "COMPRESSED") => true,
            Some(name) if is_keyword(name, "UNCOMPRESSED") => false,
            Some(_) => return Err(tsdb!("unknown ENCODING parameter")),
            None => self.is_compressed && after(args, "UNCOMPRESSED").is_none(),
        };
        self.policy = DuplicatePolicy::from_option(args, "DUPLICATE_POLICY")?.or(self.policy);
        if let Some(rest) = after(args, "IGNORE") {
            self.ignore = match integer(rest).zip(rest.get(1).and_then(parse_f64)) {
                Some((time @ 0.., change @ 0.0..)) => (time.cast_unsigned(), change),
                Some(_) => return Err(tsdb!("IGNORE arguments cannot be negative")),
                None => return Err(tsdb!("Couldn't parse IGNORE")),
            };
        }
        Ok(self)
    }

    pub(super) fn encoding(self) -> &'static str {
        ENCODINGS[usize::from(!self.is_compressed)]
    }
}

/// The arguments after an option. As in Redis it may be anywhere, because some clients send options
/// after the labels, and unknown words are ignored.
pub(super) fn after<'a>(args: Args<'a>, option: &str) -> Option<Args<'a>> {
    args.iter().position(|arg| is_keyword(arg, option)).map(|at| args.from(at + 1))
}

/// The packed labels, if that option is given.
pub(super) fn parse_labels(args: Args<'_>) -> Result<Option<Vec<u8>>, Error> {
    let (Some(rest), mut labels) = (after(args, "LABELS"), Vec::new()) else { return Ok(None) };
    for (nth, item) in rest.iter().take(rest.len() / 2 * 2).enumerate() {
        if item.is_empty() || nth % 2 == 1 && item.iter().any(|byte| b"(),".contains(byte)) {
            return Err(tsdb!("Couldn't parse LABELS"));
        }
        write_item(&mut labels, item);
    }
    Ok(Some(labels))
}

/// Parses a time or a duration.
pub(super) fn parse_time(text: &[u8]) -> Option<u64> {
    parse_i64(text)?.try_into().ok()
}

/// The rules of `ts-compaction-policy`, each with the retention of its destination.
pub(super) fn parse_default_rules(text: &str) -> Option<Vec<(AggregatorKind, BucketGrid, u64)>> {
    let milliseconds = |text: &str| {
        let digits = text.trim_end_matches(char::is_alphabetic);
        let unit = match &text[digits.len()..] {
            "m" => 1,
            "" if digits == "0" => 1,
            "s" | "S" => 1000,
            "M" => 60_000,
            "h" | "H" => 3_600_000,
            "d" | "D" => 86_400_000,
            _ => return None,
        };
        parse_time(digits.as_bytes())?.checked_mul(unit).filter(|ms| *ms <= TIME_MAX)
    };
    let rules = text.split_terminator(';').map(|rule| {
        let (name, times) = rule.split_once(':')?;
        let times: Vec<u64> = times.split(':').map(milliseconds).collect::<Option<_>>()?;
        let ([duration @ 1..=TIME_MAX, retention] | [duration @ 1..=TIME_MAX, retention, _]) =
            times[..]
        else {
            return None;
        };
        let grid = BucketGrid { duration, alignment: times.get(2).copied().unwrap_or(0) };
        Some((AggregatorKind::parse(name.as_bytes())?, grid, retention))
    });
    rules.collect::<Option<Vec<_>>>().filter(|rules| rules.len() <= RULES_MAX)
}
