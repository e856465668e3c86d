//! The parsers of sizes, durations and times. Directives and tools share them.

use chrono::DateTime;

/// The error for a malformed time.
pub(crate) const TIME_SYNTAX: &str =
    "a time has a zone, as in 2026-01-31T23:59:59Z or 2026-01-31 18:59:59 -0500";

/// Parses a size in bytes. `k`, `m`, `g` and `t` are powers of 1000, and with `b`, `i` or `ib`
/// powers of 1024. An overflow gives a huge number, so that it is out of range and not malformed.
pub(super) fn parse_memory(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?.to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    if matches!(unit, "" | "b") {
        return scale(number, 1);
    }
    let (prefix, suffix) = unit.split_at_checked(1)?;
    let base: i128 = match suffix {
        "" => 1000,
        "b" | "i" | "ib" => 1024,
        _ => return None,
    };
    scale(number, base.pow("kmgt".find(prefix)? as u32 + 1))
}

/// Parses a duration into seconds: `90`, `90s`, `1.5h`, `1h30m`, `7d` or `2w`. Units may be
/// capitals, except `M`: a retention that was meant in months must not end after minutes.
pub(crate) fn parse_duration_s(text: &str) -> Option<u64> {
    const UNITS: [(&str, i128); 5] =
        [("sS", 1), ("m", 60), ("hH", 3600), ("dD", 86_400), ("wW", 604_800)];
    let mut total = None;
    for part in text.split_inclusive(char::is_alphabetic) {
        let with_unit = UNITS
            .iter()
            .find_map(|(letters, s)| Some((part.strip_suffix(|c: char| letters.contains(c))?, *s)));
        let (number, unit) = with_unit.or((part == text).then_some((part, 1)))?;
        let seconds = scale(number, unit).filter(|_| !number.is_empty())?;
        total = Some(seconds.saturating_add(total.unwrap_or(0)));
    }
    Some(total?.try_into().unwrap_or(u64::MAX))
}

/// Parses a time with a zone, or a Unix time in seconds or milliseconds, into Unix milliseconds.
pub(crate) fn parse_time_ms(text: &str) -> Option<u64> {
    const FORMATS: [&str; 7] = [
        "%Y-%m-%dT%H:%M:%S%.f %#z",
        "%Y-%m-%d %H:%M:%S%.f %#z",
        "%Y-%m-%dT%H:%M %#z",
        "%Y-%m-%d %H:%M %#z",
        "%Y%m%dT%H%M%S%.f%#z",
        "%d %b %Y %H:%M:%S%.f %#z",
        "%a %b %e %H:%M:%S %#z %Y",
    ];
    match (text.parse::<u64>(), text.len()) {
        (Ok(seconds), 10) => return Some(seconds * 1000),
        (Ok(unix_ms), 13) => return Some(unix_ms),
        _ => {}
    }
    let text = text.trim().replace("UTC", "+0000").replace("GMT", "+0000");
    let standard = DateTime::parse_from_rfc3339(&text).or(DateTime::parse_from_rfc2822(&text));
    let other = FORMATS.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok());
    standard.ok().or(other)?.timestamp_millis().try_into().ok()
}

/// Multiplies a decimal number, which may have a fraction unless the unit is 1.
fn scale(number: &str, unit: i128) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').filter(|_| unit > 1).unwrap_or((number, "0"));
    // No digits mean zero, as in Redis.
    let digits = format!("0{whole}{fraction}");
    if !(1..10).contains(&fraction.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let scaled = digits.parse().unwrap_or(i128::MAX).saturating_mul(unit);
    Some(scaled / 10_i128.pow(fraction.len() as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_optional_units() {
        // Milliseconds and months are refused, and not taken for minutes.
        let valid = ["90", "90s", "1.5m", "1h30m", "7d", "2w"].map(parse_duration_s);
        assert_eq!(valid, [90, 90, 90, 5400, 604_800, 1_209_600].map(Some));
        let capitals = ["90S", "12H", "1H30m", "7D", "2W"].map(parse_duration_s);
        assert_eq!(capitals, [90, 43_200, 5400, 604_800, 1_209_600].map(Some));
        for text in ["", "d", "-1", "1.5", "1h30", "5ms", "5mS", "1M", "7 d", "1é"] {
            assert_eq!(parse_duration_s(text), None, "{text}");
        }
    }

    #[test]
    fn times_are_read_as_common_programs_print_them() {
        // A time without a zone is ambiguous.
        for text in [
            "2026-01-31T23:59:00.000Z",
            "2026-02-01T00:59:00+0100",
            "2026-02-01 00:59:00 +0100",
            "2026-01-31 18:59:00-05",
            "2026-01-31 23:59 UTC",
            "20260131T235900Z",
            "31 Jan 2026 23:59:00.000 UTC",
            "Sat Jan 31 23:59:00 UTC 2026",
            "Sat, 31 Jan 2026 23:59:00 GMT",
            "1769903940",
            "1769903940000",
        ] {
            assert_eq!(parse_time_ms(text), Some(1_769_903_940_000), "{text}");
        }
        assert_eq!(["2026-01-31T23:59:00", "20260131", ""].map(parse_time_ms), [None; 3]);
    }
}
