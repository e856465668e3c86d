//! Converts between Unix timestamps and UTC dates, for the time functions of expressions.
//!
//! chrono knows the calendar, but only up to the year 262,142. The calendar repeats every 400
//! years, so chrono gets the same date in another cycle. Parsing is done here, because `strptime`
//! accepts what chrono refuses: missing or repeated fields, and dates such as February 31.

use chrono::{DateTime, Datelike, NaiveDate, NaiveTime, Utc};

const SECONDS_PER_DAY: i64 = 86_400;
const YEARS_PER_CYCLE: i64 = 400;
const SECONDS_PER_CYCLE: i64 = 146_097 * SECONDS_PER_DAY;
/// The conversions that do not depend on the cycle, and that chrono formats as `strftime` does.
const CHRONO_CONVERSIONS: &str = "aAbBdehHIjklmMpPSuUVwWzZ%";

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAYS: [&str; 7] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// A UTC date and time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UtcDate {
    pub(super) year: i64,
    /// One-based.
    pub(super) month: i64,
    /// One-based.
    pub(super) day: i64,
    /// Seconds since midnight.
    pub(super) second_of_day: i64,
}

/// The same date and time in the cycle that begins in 1970.
fn in_first_cycle(seconds: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(seconds.rem_euclid(SECONDS_PER_CYCLE), 0).expect("before 2370")
}

/// The format that a conversion such as `%F` stands for, in the C locale.
fn expansion(conversion: char) -> Option<&'static str> {
    Some(match conversion {
        'F' => "%Y-%m-%d",
        'T' | 'X' => "%H:%M:%S",
        'D' | 'x' => "%m/%d/%y",
        'R' => "%H:%M",
        'r' => "%I:%M:%S %p",
        'c' => "%a %b %e %H:%M:%S %Y",
        'n' => "\n",
        't' => "\t",
        _ => return None,
    })
}

/// Finds the name that a text starts with, whole or in three letters. Returns its position, and the
/// rest of the text.
fn parse_name<'t>(text: &'t str, names: &[&str]) -> Option<(usize, &'t str)> {
    let after = |name: &str| {
        let (start, rest) = text.split_at_checked(name.len())?;
        start.eq_ignore_ascii_case(name).then_some(rest)
    };
    let short = |name: &str| after(name.get(..3)?);
    (0..).zip(names).find_map(|(at, name)| Some((at, after(name).or_else(|| short(name))?)))
}

impl UtcDate {
    /// The date of a timestamp. `None` if its year would overflow.
    pub(super) fn from_timestamp(seconds: f64) -> Option<Self> {
        (seconds.abs() < 1e16).then(|| Self::from_unix(seconds as i64))
    }

    fn from_unix(seconds: i64) -> Self {
        let date = in_first_cycle(seconds);
        Self {
            year: i64::from(date.year()) + seconds.div_euclid(SECONDS_PER_CYCLE) * YEARS_PER_CYCLE,
            month: date.month().into(),
            day: date.day().into(),
            second_of_day: seconds.rem_euclid(SECONDS_PER_DAY),
        }
    }

    /// Days beyond the end of the month continue into the next months.
    pub(super) fn unix_seconds(self) -> i64 {
        let year = self.year.rem_euclid(YEARS_PER_CYCLE) as i32;
        let month = NaiveDate::from_ymd_opt(year, self.month as u32, 1).expect("a valid month");
        self.year.div_euclid(YEARS_PER_CYCLE) * SECONDS_PER_CYCLE
            + month.and_time(NaiveTime::MIN).and_utc().timestamp()
            + (self.day - 1) * SECONDS_PER_DAY
            + self.second_of_day
    }

    /// Zero-based, starting on Sunday.
    pub(super) fn weekday(self) -> i64 {
        in_first_cycle(self.unix_seconds()).weekday().num_days_from_sunday().into()
    }

    /// Zero-based.
    pub(super) fn day_of_year(self) -> i64 {
        in_first_cycle(self.unix_seconds()).ordinal0().into()
    }

    /// Formats the date like `strftime`.
    pub(super) fn format(self, format: &str) -> String {
        let date = in_first_cycle(self.unix_seconds());
        let iso_year = self.year + i64::from(date.iso_week().year() - date.year());
        let (mut text, mut letters) = (String::new(), format.chars());
        while let Some(letter) = letters.next() {
            if letter != '%' {
                text.push(letter);
                continue;
            }
            text += &match letters.next() {
                Some('Y') => format!("{:04}", self.year),
                Some('y') => format!("{:02}", self.year % 100),
                Some('C') => format!("{:02}", self.year / 100),
                Some('G') => format!("{iso_year:04}"),
                Some('g') => format!("{:02}", iso_year % 100),
                Some('s') => self.unix_seconds().to_string(),
                Some(other) if CHRONO_CONVERSIONS.contains(other) => {
                    date.format(&format!("%{other}")).to_string()
                }
                Some(other) => {
                    expansion(other).map_or_else(|| format!("%{other}"), |long| self.format(long))
                }
                None => "%".to_owned(),
            };
        }
        text
    }

    /// Parses a date like `strptime`.
    pub(super) fn parse(text: &str, format: &str) -> Option<Self> {
        let mut date = Self { year: 1970, month: 1, day: 1, second_of_day: 0 };
        date.parse_prefix(text, format).map(|_| date)
    }

    /// Parses a prefix of the text, and returns the rest.
    fn parse_prefix<'t>(&mut self, mut text: &'t str, format: &str) -> Option<&'t str> {
        let mut letters = format.chars();
        while let Some(letter) = letters.next() {
            if letter.is_whitespace() {
                text = text.trim_start();
                continue;
            }
            if letter != '%' {
                text = text.strip_prefix(letter)?;
                continue;
            }
            text = match letters.next()? {
                'b' | 'B' | 'h' => {
                    let (month, rest) = parse_name(text, &MONTHS)?;
                    self.month = month as i64 + 1;
                    rest
                }
                'a' | 'A' => parse_name(text, &WEEKDAYS)?.1,
                'p' => {
                    let (half, rest) = parse_name(text, &["AM", "PM"])?;
                    let half_day = SECONDS_PER_DAY / 2;
                    self.second_of_day = self.second_of_day % half_day + half as i64 * half_day;
                    rest
                }
                // As in Redis, the time zone is read but does not shift the time.
                'Z' => text.trim_start_matches(char::is_alphabetic),
                'z' => text
                    .trim_start()
                    .strip_prefix(['+', '-', 'Z'])?
                    .trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == ':'),
                '%' => text.strip_prefix('%')?,
                field => match expansion(field) {
                    Some(long) => self.parse_prefix(text, long)?,
                    None => self.parse_field(text, field)?,
                },
            };
        }
        Some(text)
    }

    /// Parses a number, and returns the rest of the text.
    fn parse_field<'t>(&mut self, text: &'t str, field: char) -> Option<&'t str> {
        let len_max = match field {
            's' => 15,
            'Y' => 4,
            'j' => 3,
            _ => 2,
        };
        let text = text.trim_start();
        let len = text.bytes().take(len_max).take_while(u8::is_ascii_digit).count();
        let second = self.second_of_day;
        match (field, text[..len].parse().ok()?) {
            ('s', seconds) => *self = Self::from_unix(seconds),
            ('Y', year) => self.year = year,
            ('y', year) => self.year = year + if year < 69 { 2000 } else { 1900 },
            ('m', month @ 1..=12) => self.month = month,
            ('d' | 'e', day @ 1..=31) => self.day = day,
            ('j', day @ 1..=366) => (self.month, self.day) = (1, day),
            ('H' | 'k', hour @ 0..=23) => self.second_of_day = hour * 3600 + second % 3600,
            ('I' | 'l', hour @ 1..=12) => self.second_of_day = hour % 12 * 3600 + second % 3600,
            ('M', minute @ 0..=59) => self.second_of_day += (minute - second / 60 % 60) * 60,
            ('S', new @ 0..=60) => self.second_of_day += new - second % 60,
            _ => return None,
        }
        Some(&text[len..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_those_of_the_calendar() {
        // Dates before and after 1970, and a leap day, all round-trip.
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z Thu 001"),
            (951_827_696, "2000-02-29T12:34:56Z Tue 060"),
            (-1, "1969-12-31T23:59:59Z Wed 365"),
            (1_700_000_000, "2023-11-14T22:13:20Z Tue 318"),
        ] {
            let date = UtcDate::from_unix(seconds);
            assert_eq!(date.format("%FT%TZ %a %j"), text);
            assert_eq!(date.unix_seconds(), seconds);
            assert_eq!(UtcDate::parse(&text[..20], "%Y-%m-%dT%H:%M:%SZ"), Some(date));
        }
        assert_eq!(UtcDate::parse("2000-13-01", "%F"), None);
    }

    #[test]
    fn dates_of_any_cycle_are_formatted() {
        // The texts are those of GNU date. The first two weeks belong to another ISO year.
        let format = "%Y %C %y %G %g %V %U %W %j %u %w %A %h %e %k %l %I %P %z %Z %%";
        for (seconds, text) in [
            (
                1_609_459_200,
                "2021 20 21 2020 20 53 00 00 001 5 5 Friday Jan  1  0 12 12 am +0000 UTC %",
            ),
            (
                -30_610_227_600,
                "0999 09 99 1000 00 01 52 52 365 2 2 Tuesday Dec 31 23 11 11 pm +0000 UTC %",
            ),
            (
                9_999_999_999_999_998,
                "316889355 3168893 55 316889355 55 04 03 03 025 6 6 Saturday Jan 25 17  5 05 pm +0000 UTC %",
            ),
        ] {
            let date = UtcDate::from_unix(seconds);
            assert_eq!((date.format(format).as_str(), date.unix_seconds()), (text, seconds));
        }
    }
}
