//! Redis' glob patterns: `*`, `?`, `[class]`, `\escape`.
//!
//! The results match those of Redis 7.2, quirks included, because clients depend on them:
//!
//! - an unclosed class ends with the pattern: `[ab` is `[ab]`; `[]` holds nothing and `[^]`
//!   everything;
//! - `-` makes a range of any two bytes, `]` included; reversed bounds are swapped;
//! - bytes of a range compare as signed, so that `[a-\xff]` is `[\xff-a]`;
//! - a backslash at the end stands for itself;
//! - `*` does not match the empty key (`KEYS` and `SCAN` skip matching when the pattern is just
//!   `*`);
//! - more than 1000 stars that are not the last match nothing.
//!
//! A mismatch backtracks to the last star only. So time is at most the product of the lengths, and
//! no memory is needed.

/// Maximum number of non-final stars in a pattern.
const STARS_MAX: usize = 1000;

/// Case sensitivity of a match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MatchCase {
    /// For keys and channels.
    Sensitive,
    /// For names of configuration directives and commands.
    Ignore,
}

/// Whether `pattern` matches all of `text`.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8], case: MatchCase) -> bool {
    let (mut p, mut t) = (0, 0);
    let mut stars = 0;
    // Where to resume after a mismatch: after the last star, and at the next offset in the text.
    let mut retry: Option<(usize, usize)> = None;
    // Redis does not evaluate the pattern for an empty text.
    if text.is_empty() {
        return pattern.is_empty();
    }
    loop {
        if p < pattern.len() && t < text.len() {
            if pattern[p] == b'*' {
                p += pattern[p..].iter().take_while(|&&byte| byte == b'*').count();
                if p == pattern.len() {
                    return true;
                }
                stars += 1;
                if stars > STARS_MAX {
                    return false;
                }
                retry = Some((p, t));
                continue;
            }
            let (matched, next) = match_element(&pattern[p..], text[t], case);
            if matched {
                p += next;
                t += 1;
                continue;
            }
        } else if t == text.len() {
            // A later start leaves less text for the same pattern: no need to try.
            return pattern[p..].iter().all(|&byte| byte == b'*');
        }
        match &mut retry {
            Some((after_star, start)) if *start + 1 < text.len() => {
                *start += 1;
                (p, t) = (*after_star, *start);
            }
            _ => return false,
        }
    }
}

/// Whether `pattern` matches `prefix` and ends with a wildcard star, so that it matches each
/// non-empty text with that prefix.
#[must_use]
pub fn covers_prefix(pattern: &[u8], prefix: &[u8]) -> bool {
    let mut rest = pattern;
    while rest.len() > 1 {
        rest = &rest[match_element(rest, 0, MatchCase::Sensitive).1..];
    }
    let has_only_stars = pattern.iter().all(|byte| *byte == b'*');
    rest == b"*" && (has_only_stars || matches(pattern, prefix, MatchCase::Sensitive))
}

/// The bytes with which each case-sensitive match begins.
pub(crate) fn literal_prefix(pattern: &[u8]) -> &[u8] {
    &pattern[..pattern.iter().take_while(|byte| !b"*?[\\".contains(byte)).count()]
}

/// Whether the first element of `pattern` (not a star) matches `byte`, and the element's length.
fn match_element(pattern: &[u8], byte: u8, case: MatchCase) -> (bool, usize) {
    match pattern {
        [b'?', ..] => (true, 1),
        [b'[', ..] => match_class(pattern, byte, case),
        [b'\\', escaped, ..] => (bytes_equal(*escaped, byte, case), 2),
        _ => (bytes_equal(pattern[0], byte, case), 1),
    }
}

/// As [`match_element`] for a class; `pattern` begins with its bracket.
fn match_class(pattern: &[u8], byte: u8, case: MatchCase) -> (bool, usize) {
    let inverted = pattern.get(1) == Some(&b'^');
    let mut at = if inverted { 2 } else { 1 };
    let mut found = false;
    loop {
        match &pattern[at..] {
            // An escaped byte is itself, case included.
            [b'\\', escaped, ..] => {
                found |= *escaped == byte;
                at += 2;
            }
            [b']', ..] => {
                at += 1;
                break;
            }
            [] => break,
            [first, b'-', last, ..] => {
                found |= in_range(*first, *last, byte, case);
                at += 3;
            }
            [single, ..] => {
                found |= bytes_equal(*single, byte, case);
                at += 1;
            }
        }
    }
    (found != inverted, at)
}

fn in_range(first: u8, last: u8, byte: u8, case: MatchCase) -> bool {
    let signed = |byte: u8| byte.cast_signed();
    let fold = |byte: i8| match case {
        MatchCase::Sensitive => byte,
        MatchCase::Ignore => signed(byte.cast_unsigned().to_ascii_lowercase()),
    };
    // The bounds are sorted before their case is folded.
    let (low, high) = (signed(first).min(signed(last)), signed(first).max(signed(last)));
    (fold(low)..=fold(high)).contains(&fold(signed(byte)))
}

fn bytes_equal(a: u8, b: u8, case: MatchCase) -> bool {
    match case {
        MatchCase::Sensitive => a == b,
        MatchCase::Ignore => a.eq_ignore_ascii_case(&b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_match(pattern: &(impl AsRef<[u8]> + ?Sized), text: &(impl AsRef<[u8]> + ?Sized)) -> bool {
        matches(pattern.as_ref(), text.as_ref(), MatchCase::Sensitive)
    }

    #[test]
    fn matches_like_redis_does() {
        // Each case was checked against Redis 7.0.15 and Valkey 8.1.8 (`KEYS pattern` with that one
        // key).
        let cases: [(&[u8], &[u8], bool); 40] = [
            (b"hello", b"hello", true),
            (b"h?llo", b"hello", true),
            (b"h*llo", b"heeeello", true),
            (b"h[ae]llo", b"hallo", true),
            (b"h[^e]llo", b"hello", false),
            (b"h[a-b]llo", b"hbllo", true),
            (b"a*b*c", b"aXbXbXc", true),
            (b"a*b*c", b"aXbXbX", false),
            (b"**", b"", false),
            (b"a*", b"", false),
            (b"", b"", true),
            (b"", b"a", false),
            (b"a*", b"a", true),
            (b"[", b"[", false),
            (b"[^", b"x", true),
            (b"[abc", b"a", true),
            (b"x[a-z", b"xz", true),
            (b"[a-]", b"]", true),
            (b"[a-]", b"b", false),
            (b"[a-]", b"-", false),
            (b"[a-]", b"a", true),
            (b"[a-]", b"_", true),
            (b"\\", b"\\", true),
            (b"a\\", b"a\\", true),
            (b"a\\*", b"a*", true),
            (b"a\\*", b"ab", false),
            (b"[\\]]", b"]", true),
            (b"[\\", b"\\", true),
            (b"[c-a]", b"b", true),
            (b"[a-\xff]", b"z", false),
            (b"[a-\xff]", b"A", true),
            (b"[\x80-\xff]", b"\x90", true),
            (b"[a-\xff]", b"\xff", true),
            (b"[]a]", b"a", false),
            (b"[]", b"x", false),
            (b"[^]", b"x", true),
            (b"[^]", b"]", true),
            (b"[\\a-z]", b"b", false),
            (b"[\\a-z]", b"-", true),
            (b"[\\a-z]", b"z", true),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(
                is_match(pattern, text),
                expected,
                "{} on {}",
                pattern.escape_ascii(),
                text.escape_ascii()
            );
        }
    }

    #[test]
    fn too_many_stars_match_nothing() {
        // 1000 stars may be followed by something; one more matches nothing, unless it is the last
        // thing.
        for (pattern, text, expected) in [
            ("*a".repeat(1000), "a".repeat(1000), true),
            ("*a".repeat(1001), "a".repeat(1001), false),
            ("a*".repeat(1001), "a".repeat(1001), true),
            ("a*".repeat(1002), "a".repeat(1002), false),
        ] {
            assert_eq!(is_match(&pattern, &text), expected, "{} elements", pattern.len());
        }
    }

    #[test]
    fn case_is_ignored_on_request() {
        // CONFIG GET's patterns: letters and ranges fold, escapes within a class do not.
        let folded = |pattern: &str, text: &str| {
            matches(pattern.as_bytes(), text.as_bytes(), MatchCase::Ignore)
        };
        assert!(folded("MAX*", "maxmemory"));
        assert!(folded("[A-C]x", "bX"));
        assert!(!folded("[\\A]", "a"));
        assert!(!is_match("MAX*", "maxmemory"));
    }

    #[test]
    fn a_hostile_pattern_takes_no_exponential_time() {
        // Plain backtracking would take 2^50 steps; this is at most a product of the lengths.
        let pattern = format!("{}b", "a*".repeat(50));
        assert!(!is_match(&pattern, &"a".repeat(20_000)));
    }

    /// The definition of a match: a star either ends, or takes one more byte.
    fn by_recursion(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([b'*', after @ ..], _) if by_recursion(after, text) => true,
            ([], _) | (_, []) => pattern.is_empty() && text.is_empty(),
            ([b'*', ..], [_, rest @ ..]) => by_recursion(pattern, rest),
            (_, [byte, rest @ ..]) => {
                let (matched, len) = match_element(pattern, *byte, MatchCase::Sensitive);
                matched && by_recursion(&pattern[len..], rest)
            }
        }
    }

    #[test]
    fn going_back_to_the_last_star_is_enough() {
        // On random patterns over a small alphabet, the loop agrees with full backtracking.
        let seed = crate::tests::seed();
        let mut random = fastrand::Rng::with_seed(seed);
        let mut pick = |alphabet: &[u8], len_max: usize| -> Vec<u8> {
            (0..random.usize(..=len_max))
                .map(|_| alphabet[random.usize(..alphabet.len())])
                .collect()
        };
        for _ in 0..200_000 {
            let (pattern, text) = (pick(b"ab*?[]^-\\c", 9), pick(b"abc-]\\", 8));
            assert_eq!(
                is_match(&pattern, &text),
                if text.is_empty() { pattern.is_empty() } else { by_recursion(&pattern, &text) },
                "{} on {}; EAGLE_SEED={seed} repeats",
                pattern.escape_ascii(),
                text.escape_ascii()
            );
        }
    }
}
