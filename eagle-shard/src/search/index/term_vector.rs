//! The term vector of a text: its term IDs in order, each with its positions. Phrases are matched
//! in it, and it tells which posting lists to update when the text changes.
//!
//! ```text
//!  header   tokens, last position, highest frequency, number of skip entries
//!  skips    for every 32nd term: the ID of the term before it, and its offset (4 bytes each)
//!  terms    difference of IDs << 1 | 0, position
//!           difference of IDs << 1 | 1, frequency, length in bytes, differences of positions
//! ```
//!
//! All numbers but those of the skip entries are variable-length. A token takes about 2.5 bytes.

use super::varint;

const TERMS_PER_SKIP: usize = 32;

/// A view of an encoded term vector.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TermVector<'v> {
    /// The number of tokens in the text, not counting the stems that are indexed with them.
    pub(crate) token_count: u32,
    /// The position of the last token. Gaps between the elements of a JSON array make it exceed the
    /// count.
    pub(crate) last_position: u32,
    /// The frequency of the most frequent term.
    pub(crate) max_term_freq: u32,
    skips: &'v [[u8; 8]],
    terms: &'v [u8],
}

/// The occurrences of a term in a text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TermOccurrences<'v> {
    pub(crate) term_id: u32,
    pub(crate) freq: u32,
    positions: &'v [u8],
}

impl TermOccurrences<'_> {
    pub(crate) fn positions(self) -> impl Iterator<Item = u32> {
        varint::read_sorted(self.positions)
    }
}

/// Decodes the terms that follow the one with ID `term_id`.
#[inline]
fn decode(mut bytes: &[u8], mut term_id: u32) -> impl Iterator<Item = TermOccurrences<'_>> {
    std::iter::from_fn(move || {
        bytes.first()?;
        let code = varint::read(&mut bytes);
        term_id += (code >> 1) as u32;
        let (freq, len) = match code & 1 {
            0 => (1, 1 + bytes.iter().position(|byte| *byte < 0x80)?),
            _ => (varint::read(&mut bytes) as u32, varint::read(&mut bytes) as usize),
        };
        Some(TermOccurrences { term_id, freq, positions: bytes.split_off(..len)? })
    })
}

impl<'v> TermVector<'v> {
    /// Encodes pairs of term ID and position, in any order.
    pub(super) fn encode(mut found: Vec<(u32, u32)>, token_count: u32) -> Vec<u8> {
        found.sort_unstable_by_key(|(term_id, at)| u64::from(*term_id) << 32 | u64::from(*at));
        let mut terms = Vec::with_capacity(4 * found.len());
        let (mut skips, mut positions, mut previous, mut max_freq) = (Vec::new(), Vec::new(), 0, 0);
        for (count, run) in found.chunk_by(|one, next| one.0 == next.0).enumerate() {
            if count > 0 && count % TERMS_PER_SKIP == 0 {
                skips.extend((u64::from(previous) << 32 | terms.len() as u64).to_le_bytes());
            }
            let (term_id, first_position) = run[0];
            varint::write(
                &mut terms,
                u64::from(term_id - previous) << 1 | u64::from(run.len() > 1),
            );
            (previous, max_freq) = (term_id, max_freq.max(run.len()));
            if run.len() == 1 {
                varint::write(&mut terms, first_position.into());
                continue;
            }
            varint::write_sorted(&mut positions, run.iter().map(|(_, position)| *position));
            varint::write(&mut terms, run.len() as u64);
            varint::write(&mut terms, positions.len() as u64);
            terms.append(&mut positions);
        }
        let last_position = found.iter().map(|(_, position)| *position).max().unwrap_or(0);
        let mut bytes = Vec::with_capacity(16 + skips.len() + terms.len());
        for number in [token_count, last_position, max_freq as u32, (skips.len() / 8) as u32] {
            varint::write(&mut bytes, number.into());
        }
        bytes.extend(skips);
        bytes.extend(terms);
        bytes
    }

    /// `None` if `bytes` is empty.
    #[inline]
    pub(super) fn new(mut bytes: &'v [u8]) -> Option<Self> {
        bytes.first()?;
        let mut next = || varint::read(&mut bytes) as u32;
        let (token_count, last_position, max_term_freq, skips) = (next(), next(), next(), next());
        let (skips, terms) = bytes.split_at_checked(8 * skips as usize)?;
        Some(Self { token_count, last_position, max_term_freq, skips: skips.as_chunks().0, terms })
    }

    /// All terms, by ascending ID.
    #[inline]
    pub(crate) fn terms(&self) -> impl Iterator<Item = TermOccurrences<'v>> + use<'v> {
        decode(self.terms, 0)
    }

    #[inline]
    pub(crate) fn find(&self, term_id: u32) -> Option<TermOccurrences<'v>> {
        let skip = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes);
        let passed = self.skips.partition_point(|bytes| skip(bytes) >> 32 < u64::from(term_id));
        let start = self.skips[..passed].last().map_or(0, skip);
        let mut terms = decode(&self.terms[start as u32 as usize..], (start >> 32) as u32);
        terms.find(|found| found.term_id >= term_id).filter(|found| found.term_id == term_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_have_their_positions() {
        // Each term appears once, with its positions in order. Long texts have skip entries.
        let mut rng = fastrand::Rng::with_seed(1);
        for count in [0, 1, 5, 40, 700] {
            let found: Vec<(u32, u32)> = (1..=count).map(|at| (rng.u32(..300) * 77, at)).collect();
            let bytes = TermVector::encode(found.clone(), count);
            let text = TermVector::new(&bytes).expect("it has a header");
            assert_eq!((text.token_count, text.last_position), (count, count));
            assert_eq!(text.terms().map(|term| term.freq).sum::<u32>(), count);
            assert_eq!(text.terms().map(|term| term.freq).max().unwrap_or(0), text.max_term_freq);
            for term_id in (0..301).map(|number| number * 77) {
                let expected = found.iter().filter(|(id, _)| *id == term_id).map(|(_, at)| *at);
                let positions = text.find(term_id).into_iter().flat_map(TermOccurrences::positions);
                assert!(positions.eq(expected), "{count} tokens, term {term_id}");
            }
        }
    }
}
