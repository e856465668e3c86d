//! The option `FPHA` of `JSON.SET`, which rounds the arrays of numbers to a floating-point type.
//! The document does not remember the type.

use crate::{
    command::args::is_keyword,
    error::Error,
    value::document::{JsonDocument, JsonToken},
};

/// A binary floating-point format.
pub(super) struct FloatFormat {
    name: &'static str,
    fraction_bits: i32,
    exponent_max: i32,
    out_of_range: &'static str,
}

macro_rules! float_format {
    ($name:literal, $fraction_bits:literal, $exponent_max:literal) => {
        FloatFormat {
            name: $name,
            fraction_bits: $fraction_bits,
            exponent_max: $exponent_max,
            out_of_range: concat!("ERR value out of range for ", $name),
        }
    };
}

static FORMATS: [FloatFormat; 4] = [
    float_format!("BF16", 7, 127),
    float_format!("FP16", 10, 15),
    float_format!("FP32", 23, 127),
    float_format!("FP64", 52, 1023),
];

const DOUBLE_FRACTION_BITS: i32 = 52;
const DOUBLE_BIAS: i32 = 1023;

impl FloatFormat {
    pub(super) fn parse(name: &[u8]) -> Result<&'static Self, Error> {
        let found = FORMATS.iter().find(|format| is_keyword(name, format.name));
        found.ok_or(Error::Message("ERR invalid FPHA type"))
    }

    /// A copy of a value in which each array of nothing but numbers has this format.
    pub(super) fn round_arrays(&self, value: &JsonDocument) -> Result<JsonDocument, Error> {
        let (mut rounded, mut is_in_numbers) = (JsonDocument::default(), false);
        let token_at = |at: usize| value.value_at(at).token();
        for at in 0..value.len() {
            let mut token = token_at(at);
            match token.number() {
                Some(number) if is_in_numbers => token = JsonToken::Float(self.round(number)?),
                Some(_) => {}
                None => {
                    let mut rest = (at + 1..value.len()).map(token_at);
                    is_in_numbers = matches!(token, JsonToken::Array)
                        && matches!(rest.find(|it| it.number().is_none()), Some(JsonToken::End));
                }
            }
            rounded.push(token).map_err(|excess| Error::Message(excess.message()))?;
        }
        Ok(rounded)
    }

    /// The nearest number of this format, with the digits that it gets in an import.
    fn round(&self, number: f64) -> Result<f64, Error> {
        if self.fraction_bits == DOUBLE_FRACTION_BITS {
            return Ok(number);
        }
        let exponent = |of: f64| (of.abs().to_bits() >> DOUBLE_FRACTION_BITS) as i32 - DOUBLE_BIAS;
        // Subnormal numbers have the spacing of the smallest normal ones.
        let last_bit = exponent(number).max(1 - self.exponent_max) - self.fraction_bits;
        let spacing = f64::from_bits(((last_bit + DOUBLE_BIAS) as u64) << DOUBLE_FRACTION_BITS);
        let nearest = (number / spacing).round_ties_even() * spacing;
        if exponent(nearest) > self.exponent_max {
            return Err(Error::Message(self.out_of_range));
        }
        Ok((nearest as f32).to_string().parse().expect("a number"))
    }
}
