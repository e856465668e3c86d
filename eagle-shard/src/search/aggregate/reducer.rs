//! Reducers, which aggregate a group of rows into one value: `REDUCE SUM 1 @price AS total`.
//!
//! A *property* is a named value of a row. The state of each reducer can be merged with that of
//! another shard. `COUNT_DISTINCTISH` and `QUANTILE` are exact.

use ahash::AHashMap;

use super::{
    row::{ALLOCATION_OVERHEAD, ResultRow},
    row_value::RowValue,
    stage::SortKey,
};
use crate::{
    call::is_keyword,
    search::{
        error::{SearchError, StageError},
        exec::encoding::{WireReader, WireWriter},
        query::{arguments::ArgReader, request::property_name},
    },
};

/// The maximum size of a `RANDOM_SAMPLE`, and the maximum resolution of a `QUANTILE`.
const SAMPLE_SIZE_MAX: usize = 1000;

/// A parsed `REDUCE` clause.
#[derive(Clone, Debug)]
pub(crate) struct GroupReducer {
    kind: ReducerKind,
    /// The input property. `COUNT` has none.
    pub(super) property: Option<Vec<u8>>,
    /// The name of the output property.
    pub(super) name: Vec<u8>,
}

#[derive(Clone, Debug)]
enum ReducerKind {
    Count,
    CountDistinct,
    Sum,
    Min,
    Max,
    Average,
    StdDev,
    Quantile(f64),
    List,
    /// The value of the row with the least, or greatest, value of another property.
    First(Option<SortKey>),
    Sample(usize),
}

/// The state of a reducer for one group.
#[derive(Debug)]
pub(super) enum ReducerState {
    Count(u64),
    Sum {
        count: u64,
        sum: f64,
    },
    Min(f64),
    Max(f64),
    /// For Welford's algorithm: also the sum of squared deviations from the mean.
    Variance {
        count: u64,
        mean: f64,
        squares: f64,
    },
    Numbers(Vec<f64>),
    Distinct(Box<DistinctValues>),
    /// The value and its sort key.
    First(Option<Box<[RowValue; 2]>>),
    Sample(Box<ValueSample>),
}

/// A set of values, each encoded and with its position in the order of arrival.
#[derive(Debug, Default)]
pub(super) struct DistinctValues {
    positions: AHashMap<Box<[u8]>, usize>,
    bytes: usize,
}

/// The values with the least random priorities, in ascending order of those. The samples of two
/// shards merge into a uniform sample of both.
#[derive(Debug, Default)]
pub(super) struct ValueSample {
    values: Vec<(u64, RowValue)>,
    bytes: usize,
}

impl DistinctValues {
    fn insert_encoded(&mut self, key: &[u8]) {
        if !self.positions.contains_key(key) {
            self.bytes += key.len() + ALLOCATION_OVERHEAD + 2 * size_of::<(Box<[u8]>, usize)>();
            self.positions.insert(key.into(), self.positions.len());
        }
    }

    fn insert(&mut self, value: &RowValue) {
        if *value != RowValue::Null {
            let mut key = WireWriter::default();
            value.write_key(&mut key);
            self.insert_encoded(&key.0);
        }
    }

    fn into_ordered(self) -> Vec<Box<[u8]>> {
        let mut keys = vec![Box::default(); self.positions.len()];
        self.positions.into_iter().for_each(|(key, position)| keys[position] = key);
        keys
    }
}

impl ValueSample {
    fn insert(&mut self, priority: u64, value: &RowValue, size: usize) {
        let at = self.values.partition_point(|(other, _)| *other <= priority);
        if at < size {
            self.bytes += value.memory_bytes();
            self.values.insert(at, (priority, value.clone()));
        }
        if self.values.len() > size {
            self.bytes -= self.values.pop().map_or(0, |(_, last)| last.memory_bytes());
        }
    }
}

impl ReducerState {
    /// The approximate memory of the values that it keeps.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Numbers(numbers) => numbers.capacity() * size_of::<f64>(),
            Self::Distinct(distinct) if distinct.bytes > 0 => {
                size_of::<DistinctValues>() + distinct.bytes
            }
            Self::First(Some(first)) => first.iter().map(RowValue::memory_bytes).sum(),
            Self::Sample(sample) => sample.bytes,
            _ => 0,
        }
    }

    #[inline]
    fn add_number(&mut self, number: f64) {
        match self {
            Self::Sum { count, sum } => (*count, *sum) = (*count + 1, *sum + number),
            Self::Min(least) => *least = least.min(number),
            Self::Max(greatest) => *greatest = greatest.max(number),
            Self::Variance { count, mean, squares } => {
                *count += 1;
                let deviation = number - *mean;
                *mean += deviation / *count as f64;
                *squares += deviation * (number - *mean);
            }
            Self::Numbers(numbers) => numbers.push(number),
            _ => {}
        }
    }

    /// Adds a document by its value in a numeric field, or NaN if it has none, without building a
    /// row. Returns the growth of [`Self::bytes`].
    #[inline]
    pub(super) fn add_column_value(&mut self, number: f64) -> usize {
        match self {
            Self::Count(count) => *count += 1,
            _ if number.is_nan() => {}
            Self::Numbers(numbers) => {
                let before = numbers.capacity();
                numbers.push(number);
                return (numbers.capacity() - before) * size_of::<f64>();
            }
            _ => self.add_number(number),
        }
        0
    }

    /// Writes it for [`GroupReducer::merge`].
    pub(super) fn write(self, wire: &mut WireWriter) {
        match self {
            Self::Count(count) => wire.number(count),
            Self::Sum { count, sum } => wire.number(count).double(sum),
            Self::Min(extreme) | Self::Max(extreme) => wire.double(extreme),
            Self::Variance { count, mean, squares } => {
                wire.number(count).double(mean).double(squares)
            }
            Self::Numbers(numbers) => {
                let wire = wire.number(numbers.len() as u64);
                numbers.into_iter().fold(wire, WireWriter::double)
            }
            Self::Distinct(distinct) => {
                let wire = wire.number(distinct.positions.len() as u64);
                distinct.into_ordered().iter().fold(wire, |wire, key| wire.text(key))
            }
            Self::First(None) => wire.byte(0),
            Self::First(Some(first)) => wire.byte(1).value(&first[0]).value(&first[1]),
            Self::Sample(sample) => {
                let wire = wire.number(sample.values.len() as u64);
                sample.values.iter().fold(wire, |wire, (at, value)| wire.number(*at).value(value))
            }
        };
    }
}

impl ReducerKind {
    fn parse(function: &[u8], args: &[&[u8]]) -> Result<Self, StageError> {
        let bad_args = || StageError::InvalidReducerArguments { name: function.to_vec() };
        let size = |arg: &[u8]| eagle_resp::number::parse_u64(arg).ok_or_else(bad_args);
        Ok(match (&function.to_ascii_uppercase()[..], args) {
            (b"COUNT", []) => Self::Count,
            (b"COUNT", _) => return Err(StageError::CountWithArguments),
            (b"COUNT_DISTINCT" | b"COUNT_DISTINCTISH", [_]) => Self::CountDistinct,
            (b"SUM", [_]) => Self::Sum,
            (b"MIN", [_]) => Self::Min,
            (b"MAX", [_]) => Self::Max,
            (b"AVG", [_]) => Self::Average,
            (b"STDDEV", [_]) => Self::StdDev,
            (b"TOLIST", [_]) => Self::List,
            (b"QUANTILE", [_, quantile, resolution @ ..]) if resolution.len() <= 1 => {
                let quantile = eagle_resp::parse_f64(quantile).ok_or_else(bad_args)?;
                if !(0.0..=1.0).contains(&quantile) {
                    return Err(StageError::InvalidQuantile);
                }
                // An exact result satisfies any resolution.
                if let [resolution] = resolution
                    && !(1..=SAMPLE_SIZE_MAX as u64).contains(&size(resolution)?)
                {
                    return Err(StageError::InvalidResolution);
                }
                Self::Quantile(quantile)
            }
            (b"RANDOM_SAMPLE", [_, count]) => match size(count)? as usize {
                count @ ..=SAMPLE_SIZE_MAX => Self::Sample(count),
                _ => return Err(StageError::SampleTooLarge),
            },
            (b"FIRST_VALUE", [_]) => Self::First(None),
            (b"FIRST_VALUE", [_, by, name, order @ ..]) if is_keyword(by, "BY") => {
                let is_descending = match order {
                    [] => false,
                    [order] if is_keyword(order, "ASC") => false,
                    [order] if is_keyword(order, "DESC") => true,
                    _ => return Err(bad_args()),
                };
                Self::First(Some((property_name(name), is_descending)))
            }
            (
                b"COUNT_DISTINCT" | b"COUNT_DISTINCTISH" | b"SUM" | b"MIN" | b"MAX" | b"AVG"
                | b"STDDEV" | b"TOLIST" | b"QUANTILE" | b"RANDOM_SAMPLE" | b"FIRST_VALUE",
                _,
            ) => return Err(bad_args()),
            _ => return Err(StageError::UnknownReducer { name: function.to_vec() }),
        })
    }
}

impl GroupReducer {
    /// Parses `SUM 1 @price AS total`, after `REDUCE`.
    pub(super) fn parse(arguments: &mut ArgReader<'_>) -> Result<Self, SearchError> {
        let function = arguments.value("REDUCE")?;
        let args = arguments.list("REDUCE")?;
        let kind = ReducerKind::parse(function, &args)?;
        let name = if arguments.accept("AS") {
            arguments.value("AS")?.to_vec()
        } else {
            let plain: Vec<Vec<u8>> = args.iter().map(|arg| property_name(arg)).collect();
            [b"__generated_alias", function, &plain.join(&b","[..])].concat().to_ascii_lowercase()
        };
        Ok(Self { kind, property: args.first().map(|arg| property_name(arg)), name })
    }

    /// The properties that it reads.
    pub(super) fn input_properties(&self) -> impl Iterator<Item = &[u8]> {
        let by = match &self.kind {
            ReducerKind::First(Some((name, _))) => Some(&name[..]),
            _ => None,
        };
        self.property.as_deref().into_iter().chain(by)
    }

    /// Whether its state takes [values of a column](ReducerState::add_column_value).
    pub(super) fn takes_numbers(&self) -> bool {
        use ReducerKind::{CountDistinct, First, List, Sample};
        !matches!(self.kind, CountDistinct | List | First(_) | Sample(_))
    }

    pub(super) fn initial_state(&self) -> ReducerState {
        match self.kind {
            ReducerKind::Count => ReducerState::Count(0),
            ReducerKind::Sum | ReducerKind::Average => ReducerState::Sum { count: 0, sum: 0.0 },
            ReducerKind::Min => ReducerState::Min(f64::INFINITY),
            ReducerKind::Max => ReducerState::Max(f64::NEG_INFINITY),
            ReducerKind::StdDev => ReducerState::Variance { count: 0, mean: 0.0, squares: 0.0 },
            ReducerKind::Quantile(_) => ReducerState::Numbers(Vec::new()),
            ReducerKind::CountDistinct | ReducerKind::List => {
                ReducerState::Distinct(Box::default())
            }
            ReducerKind::First(_) => ReducerState::First(None),
            ReducerKind::Sample(_) => ReducerState::Sample(Box::default()),
        }
    }

    /// Adds a row of the group. As in Redis, only `TOLIST`, `STDDEV` and `QUANTILE` take the
    /// elements of a list.
    pub(super) fn add(&self, state: &mut ReducerState, row: &ResultRow, rng: &mut fastrand::Rng) {
        let found = self.property.as_ref().and_then(|name| row.find(name));
        let value = found.unwrap_or(&RowValue::Null);
        match (&self.kind, state, value) {
            (_, ReducerState::Count(count), _) => *count += 1,
            (ReducerKind::List, ReducerState::Distinct(distinct), RowValue::List(items)) => {
                items.iter().for_each(|item| distinct.insert(item));
            }
            (_, ReducerState::Distinct(distinct), _) => distinct.insert(value),
            (ReducerKind::First(by), ReducerState::First(first), _) => {
                let key = by.as_ref().map_or(&RowValue::Null, |(name, _)| row.value(name));
                keep_first(first, value, key, by.as_ref());
            }
            (ReducerKind::Sample(size), ReducerState::Sample(sample), _) if found.is_some() => {
                sample.insert(rng.u64(..), value, *size);
            }
            (ReducerKind::StdDev | ReducerKind::Quantile(_), state, RowValue::List(items)) => {
                items.iter().filter_map(RowValue::number).for_each(|item| state.add_number(item));
            }
            (_, state, _) => value.number().into_iter().for_each(|number| state.add_number(number)),
        }
    }

    /// Adds the state of the same group on another shard. `None` if that is malformed.
    pub(super) fn merge(&self, state: &mut ReducerState, wire: &mut WireReader<'_>) -> Option<()> {
        match (&self.kind, state) {
            (_, ReducerState::Count(count)) => *count += wire.number()?,
            (_, ReducerState::Sum { count, sum }) => {
                *count += wire.number()?;
                *sum += wire.double()?;
            }
            (_, state @ (ReducerState::Min(_) | ReducerState::Max(_))) => {
                state.add_number(wire.double()?);
            }
            (_, ReducerState::Variance { count, mean, squares }) => {
                let (added, deviation) = (wire.number()?, wire.double()? - *mean);
                *squares += wire.double()?;
                if added > 0 {
                    let share = added as f64 / (*count + added) as f64;
                    *squares += deviation * (deviation * *count as f64) * share;
                    (*count, *mean) = (*count + added, *mean + deviation * share);
                }
            }
            (_, ReducerState::Numbers(numbers)) => numbers.extend(wire.list(WireReader::double)?),
            (_, ReducerState::Distinct(distinct)) => {
                for _ in 0..wire.number()? {
                    distinct.insert_encoded(wire.text()?);
                }
            }
            (ReducerKind::First(by), ReducerState::First(first)) => {
                if wire.byte()? == 1 {
                    keep_first(first, &wire.value()?, &wire.value()?, by.as_ref());
                }
            }
            (ReducerKind::Sample(size), ReducerState::Sample(sample)) => {
                for _ in 0..wire.number()? {
                    sample.insert(wire.number()?, &wire.value()?, *size);
                }
            }
            _ => unreachable!("the state is that of this reducer"),
        }
        Some(())
    }

    /// The final value for the group.
    pub(super) fn finish(&self, state: ReducerState) -> RowValue {
        RowValue::Number(match (&self.kind, state) {
            (_, ReducerState::Count(count)) => count as f64,
            (_, ReducerState::Sum { count: 0, .. }) => f64::NAN,
            (ReducerKind::Average, ReducerState::Sum { count, sum }) => sum / count as f64,
            (_, ReducerState::Sum { sum, .. }) => sum,
            (_, ReducerState::Min(extreme) | ReducerState::Max(extreme)) => extreme,
            (_, ReducerState::Variance { count: 0 | 1, .. }) => 0.0,
            (_, ReducerState::Variance { count, squares, .. }) => {
                (squares / (count - 1) as f64).sqrt()
            }
            (ReducerKind::Quantile(quantile), ReducerState::Numbers(mut numbers))
                if !numbers.is_empty() =>
            {
                let rank = (quantile * numbers.len() as f64).ceil() as usize;
                *numbers.select_nth_unstable_by(rank.saturating_sub(1), f64::total_cmp).1
            }
            (_, ReducerState::Numbers(_)) => f64::NAN,
            (ReducerKind::List, ReducerState::Distinct(distinct)) => {
                let keys = distinct.into_ordered().into_iter();
                return RowValue::List(keys.filter_map(|key| WireReader(&key).value()).collect());
            }
            (_, ReducerState::Distinct(distinct)) => distinct.positions.len() as f64,
            (_, ReducerState::First(first)) => {
                return first.map_or(RowValue::Null, |mut first| std::mem::take(&mut first[0]));
            }
            (_, ReducerState::Sample(sample)) => {
                return RowValue::List(sample.values.into_iter().map(|(_, value)| value).collect());
            }
        })
    }
}

/// Replaces the state of `FIRST_VALUE` if it is empty, or if this sort key precedes its own.
fn keep_first(
    first: &mut Option<Box<[RowValue; 2]>>,
    value: &RowValue,
    key: &RowValue,
    by: Option<&SortKey>,
) {
    let is_descending = by.is_some_and(|(_, is_descending)| *is_descending);
    if first.as_ref().is_none_or(|first| key.sort_order_directed(&first[1], is_descending).is_lt())
    {
        *first = Some(Box::new([value.clone(), key.clone()]));
    }
}
