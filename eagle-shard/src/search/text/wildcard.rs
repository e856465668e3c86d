//! Matches the wildcard patterns of queries (`w'e?gl*'`) against terms and tags.
//!
//! `*` stands for any text, `?` for one character, and `\` escapes the next byte. Unlike in the
//! patterns of keys, a character may have several bytes.

/// The length of the first character of a text that is not empty.
fn char_len(text: &[u8]) -> usize {
    let is_continuation = |byte: &&u8| **byte & 0xc0 == 0x80;
    match text[0] {
        0xc0.. => 1 + text[1..].iter().take(3).take_while(is_continuation).count(),
        _ => 1,
    }
}

/// Whether a pattern matches a whole term. The time is at most the product of their lengths.
pub(crate) fn wildcard_matches(mut pattern: &[u8], mut term: &[u8]) -> bool {
    // The pattern after the last star, and the part of the term that this star has not covered.
    let mut retry = None;
    loop {
        let rest = match (pattern, term) {
            ([], []) | ([b'*'], _) => return true,
            ([b'*', after @ ..], _) => Some(*retry.insert((after, term))),
            ([b'?', after @ ..], [_, ..]) => Some((after, &term[char_len(term)..])),
            ([b'\\', byte, after @ ..] | [byte, after @ ..], [first, others @ ..]) => {
                (byte == first).then_some((after, others))
            }
            _ => None,
        };
        (pattern, term) = match (rest, retry) {
            (Some(rest), _) => rest,
            (None, Some((after, uncovered @ [_, ..]))) => {
                *retry.insert((after, &uncovered[char_len(uncovered)..]))
            }
            (None, _) => return false,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The same by recursion over characters.
    fn naive(pattern: &[char], term: &[char]) -> bool {
        match (pattern, term) {
            ([], _) => term.is_empty(),
            (['*', rest @ ..], _) => (0..=term.len()).any(|at| naive(rest, &term[at..])),
            (_, []) => false,
            (['?', rest @ ..], [_, others @ ..]) => naive(rest, others),
            (['\\', char, rest @ ..] | [char, rest @ ..], [first, others @ ..]) => {
                char == first && naive(rest, others)
            }
        }
    }

    #[test]
    fn random_patterns_match_as_in_a_naive_matcher() {
        // The characters have one to three bytes.
        const CHARS: [char; 7] = ['a', 'é', '東', '*', '*', '?', '\\'];
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..20_000 {
            let [pattern, term]: [Vec<char>; 2] = [(); 2]
                .map(|()| (0..rng.usize(..6)).map(|_| CHARS[rng.usize(..CHARS.len())]).collect());
            let texts: [String; 2] = [&pattern, &term].map(|chars| chars.iter().collect());
            let found = wildcard_matches(texts[0].as_bytes(), texts[1].as_bytes());
            assert_eq!(found, naive(&pattern, &term), "{texts:?}");
        }
    }
}
