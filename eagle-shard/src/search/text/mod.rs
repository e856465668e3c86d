//! Text analysis: tokens and stems, phonetic codes, and highlighting of matches.

pub(super) mod highlight;
pub(super) mod phonetics;
pub(super) mod tokenizer;
