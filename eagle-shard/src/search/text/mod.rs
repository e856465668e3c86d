//! Text analysis: tokens and stems, phonetic codes, and highlighting of matches.

pub(super) mod chinese;
pub(super) mod highlight;
mod highlight_terms;
pub(super) mod phonetics;
pub(super) mod tokenizer;
pub(super) mod wildcard;
