//! Reducers, which aggregate a group of rows into one value: `REDUCE SUM 1 @price AS total`.

use std::collections::BTreeSet;

use super::{
    pipeline::{ALLOCATION_OVERHEAD, ResultRow},
    row_value::RowValue,
};
use crate::{
    call::is_keyword,
    search::{
        error::{SearchError, StageError},
        query::{arguments::ArgReader, request::property_name},
    },
};

/// A parsed `REDUCE` clause.
#[derive(Clone, Debug)]
pub(crate) struct GroupReducer {
    kind: ReducerKind,
    /// The input property, which is empty for `COUNT`.
    pub(super) property: Vec<u8>,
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
    First(Option<(Vec<u8>, bool)>),
    Sample(usize),
}

/// The state of a reducer for one group.
#[derive(Clone, Debug)]
pub(super) struct ReducerState {
    count: u64,
    sum: f64,
    /// The sum of squared deviations from the mean.
    squared_deviations: f64,
    extreme: Option<f64>,
    values: Vec<RowValue>,
    distinct: BTreeSet<Vec<u8>>,
    first_sort_key: RowValue,
    /// The approximate memory of the values that it keeps.
    pub(super) bytes: usize,
}

impl GroupReducer {
    /// Parses `SUM 1 @price AS total`, after `REDUCE`.
    pub(super) fn parse(arguments: &mut ArgReader<'_>) -> Result<Self, SearchError> {
        let function = arguments.value("REDUCE")?;
        let args = arguments.list("REDUCE")?;
        let bad_args = || StageError::InvalidReducerArguments { name: function.to_vec() };
        let number = |at: usize| {
            args.get(at).and_then(|arg| eagle_resp::parse_f64(arg)).ok_or_else(bad_args)
        };
        let plain = [
            ("COUNT", ReducerKind::Count, 0),
            ("COUNT_DISTINCT", ReducerKind::CountDistinct, 1),
            ("COUNT_DISTINCTISH", ReducerKind::CountDistinct, 1),
            ("SUM", ReducerKind::Sum, 1),
            ("MIN", ReducerKind::Min, 1),
            ("MAX", ReducerKind::Max, 1),
            ("AVG", ReducerKind::Average, 1),
            ("STDDEV", ReducerKind::StdDev, 1),
            ("TOLIST", ReducerKind::List, 1),
        ];
        let kind = if let Some((_, kind, count)) =
            plain.into_iter().find(|(name, ..)| is_keyword(function, name))
        {
            if args.len() != count {
                return Err(bad_args().into());
            }
            kind
        } else if is_keyword(function, "QUANTILE") {
            ReducerKind::Quantile(number(1)?.clamp(0.0, 1.0))
        } else if is_keyword(function, "RANDOM_SAMPLE") {
            ReducerKind::Sample(number(1)?.clamp(1.0, 1000.0) as usize)
        } else if is_keyword(function, "FIRST_VALUE") {
            let by = match &args[..] {
                [_] => None,
                [_, arg, name, ..] if is_keyword(arg, "BY") => {
                    let is_descending = args.get(3).is_some_and(|arg| is_keyword(arg, "DESC"));
                    Some((property_name(name), is_descending))
                }
                _ => return Err(bad_args().into()),
            };
            ReducerKind::First(by)
        } else {
            return Err(StageError::UnknownReducer { name: function.to_vec() }.into());
        };
        let name = if arguments.accept("AS") {
            arguments.value("AS")?.to_vec()
        } else {
            let plain: Vec<Vec<u8>> = args.iter().map(|arg| property_name(arg)).collect();
            [b"__generated_alias", function, &plain.join(&b","[..])].concat().to_ascii_lowercase()
        };
        Ok(Self { kind, property: args.first().map_or(Vec::new(), |arg| property_name(arg)), name })
    }

    /// The properties that it reads.
    pub(super) fn input_properties(&self) -> impl Iterator<Item = &[u8]> {
        let by = match &self.kind {
            ReducerKind::First(Some((name, _))) => Some(&name[..]),
            _ => None,
        };
        Some(&self.property[..]).filter(|name| !name.is_empty()).into_iter().chain(by)
    }

    pub(super) fn initial_state(&self) -> ReducerState {
        ReducerState {
            count: 0,
            sum: 0.0,
            squared_deviations: 0.0,
            extreme: None,
            values: Vec::new(),
            distinct: BTreeSet::new(),
            first_sort_key: RowValue::Null,
            bytes: 0,
        }
    }

    /// Adds a row of the group.
    pub(super) fn add(&self, state: &mut ReducerState, row: &ResultRow) {
        let value = row.get(&self.property);
        let bytes = value.memory_bytes();
        match &self.kind {
            ReducerKind::Count => state.count += 1,
            ReducerKind::CountDistinct | ReducerKind::List => {
                if value != RowValue::Null && state.distinct.insert(value.text().into_owned()) {
                    state.values.push(value);
                    state.bytes += 2 * (bytes + ALLOCATION_OVERHEAD);
                }
            }
            ReducerKind::First(by) => {
                let by = by.as_ref().map(|(name, is_descending)| (row.get(name), *is_descending));
                let is_first = state.count == 0
                    || by.as_ref().is_some_and(|(key, is_descending)| {
                        key.sort_order_directed(&state.first_sort_key, *is_descending).is_lt()
                    });
                if is_first {
                    state.values = vec![value];
                    state.first_sort_key = by.map_or(RowValue::Null, |(key, _)| key);
                    state.bytes = bytes + state.first_sort_key.memory_bytes();
                }
                state.count += 1;
            }
            ReducerKind::Sample(size) => {
                state.count += 1;
                // Reservoir sampling: each row is kept with the same probability.
                let slot = fastrand::Rng::with_seed(state.count).u64(..state.count) as usize;
                if state.values.len() < *size {
                    state.values.push(value);
                    state.bytes += bytes;
                } else if slot < *size {
                    state.bytes = state.bytes + bytes - state.values[slot].memory_bytes();
                    state.values[slot] = value;
                }
            }
            ReducerKind::Quantile(_) => {
                state.values.extend(value.number().map(RowValue::Number));
                state.bytes = state.values.capacity() * size_of::<RowValue>();
            }
            kind => {
                let Some(number) = value.number() else { return };
                let before = if state.count == 0 { number } else { state.sum / state.count as f64 };
                state.count += 1;
                state.sum += number;
                state.squared_deviations +=
                    (number - before) * (number - state.sum / state.count as f64);
                let extreme = state.extreme.unwrap_or(number);
                state.extreme = Some(match kind {
                    ReducerKind::Min => extreme.min(number),
                    _ => extreme.max(number),
                });
            }
        }
    }

    /// The final value for the group.
    pub(super) fn finish(&self, mut state: ReducerState) -> RowValue {
        let count = state.count as f64;
        match &self.kind {
            ReducerKind::Count => RowValue::Number(count),
            ReducerKind::CountDistinct => RowValue::Number(state.distinct.len() as f64),
            ReducerKind::Sum => RowValue::Number(state.sum),
            ReducerKind::Min | ReducerKind::Max => {
                state.extreme.map_or(RowValue::Null, RowValue::Number)
            }
            ReducerKind::Average if state.count == 0 => RowValue::Null,
            ReducerKind::Average => RowValue::Number(state.sum / count),
            ReducerKind::StdDev if state.count < 2 => RowValue::Number(0.0),
            ReducerKind::StdDev => {
                RowValue::Number((state.squared_deviations / (count - 1.0)).sqrt())
            }
            ReducerKind::Quantile(quantile) => {
                state.values.sort_by(RowValue::compare);
                let at = (quantile * state.values.len() as f64).ceil() as usize;
                state.values.get(at.saturating_sub(1)).cloned().unwrap_or_default()
            }
            ReducerKind::List | ReducerKind::Sample(_) => RowValue::List(state.values),
            ReducerKind::First(_) => state.values.pop().unwrap_or_default(),
        }
    }
}
