//! The output of `EXPLAINSCORE`: how the score of a document comes about, in the words of Redis.
//!
//! An explanation is a line, or a list of a line and the explanations of its parts. A `MatchNode`
//! is a compiled clause. A document's *own score* comes from `SCORE_FIELD`.

use super::{
    MatchKind, MatchNode, QueryMatcher, ScorerKind, TermSet,
    scoring::{DocScorer, TermMatch},
};
use crate::search::{
    aggregate::row_value::RowValue,
    index::DocumentIndex,
    query::term_expansion::inverted_index,
    text::tokenizer::{PHONETIC_PREFIX, STEM_PREFIX, SYNONYM_PREFIX},
};

/// A part of a score, with its explanation.
type ExplainedScore = (f64, RowValue);

fn line(text: impl Into<String>) -> RowValue {
    RowValue::Text(text.into().into_bytes())
}

fn with_parts(text: String, parts: Vec<RowValue>) -> RowValue {
    RowValue::List(vec![line(text), RowValue::List(parts)])
}

impl QueryMatcher {
    /// Explains the score of a matching document.
    pub(crate) fn explain_score(&self, index: &DocumentIndex, doc_id: u32) -> RowValue {
        let (scorer, own) = (DocScorer::new(self, index, doc_id, &[]), index.docs.score(doc_id));
        let (words, parts) = scorer.explain_node(&self.root);
        let product = format!("{words:.2} * document score {own:.2}");
        let bm25 = format!("Final BM25 : words BM25 {product}");
        match self.scorer {
            ScorerKind::DocScore => line(format!("Document's score is {own:.2}")),
            ScorerKind::DisMax => parts,
            ScorerKind::Bm25Std | ScorerKind::Bm25Norm => with_parts(bm25, vec![parts]),
            ScorerKind::Bm25 => with_parts(format!("{bm25} / slop {}", scorer.slop()), vec![parts]),
            ScorerKind::Bm25Tanh => {
                let (factor, score) = (self.tanh_factor, own * words);
                let text = format!(
                    "Final Normalized BM25 : tanh(stretch factor 1/{factor} * Final BM25 {score:.2})"
                );
                with_parts(text, vec![with_parts(bm25, vec![parts])])
            }
            ScorerKind::TfIdf | ScorerKind::TfIdfDocNorm => match scorer.norm() {
                _ if own == 0.0 => line("Document score is 0"),
                0.0 if self.scorer == ScorerKind::TfIdf => line("Document max frequency is 0"),
                0.0 => line("Document length is 0"),
                norm => {
                    let divisors = format!("norm {norm} / slop {}", scorer.slop());
                    with_parts(
                        format!("Final TFIDF : words TFIDF {product} / {divisors}"),
                        vec![parts],
                    )
                }
            },
        }
    }
}

impl DocScorer<'_> {
    fn explain_node(&self, node: &MatchNode) -> ExplainedScore {
        let weight = node.weight;
        match &node.kind {
            MatchKind::All => self.explain_filter(weight, true),
            MatchKind::Terms(terms) => self.explain_terms(terms, weight),
            MatchKind::Phrase(parts) => {
                let parts = parts.iter().map(|terms| self.explain_terms(terms, 1.0));
                self.explain_group(parts.collect(), weight, false)
            }
            MatchKind::Tags(at, tags) => match &self.tag_matches(*at, tags)[..] {
                [] => self.explain_nothing(),
                found => self.explain_matches(found, weight, tags.ids.len() == 1),
            },
            MatchKind::And(nodes, _) => {
                let parts = nodes.iter().map(|node| self.explain_node(node));
                self.explain_group(parts.collect(), weight, false)
            }
            MatchKind::Or(union) => {
                let possible = union.possible(self.index, self.doc_id);
                let parts = possible.filter(|node| self.matches(node));
                self.explain_group(
                    parts.map(|node| self.explain_node(node)).collect(),
                    weight,
                    true,
                )
            }
            MatchKind::Optional(node) if self.matches(node) => match self.explain_node(node) {
                explained if weight == 1.0 => explained,
                explained => self.explain_group(vec![explained], weight, false),
            },
            MatchKind::Not(_) | MatchKind::Nothing | MatchKind::Optional(_) => {
                self.explain_nothing()
            }
            _ => self.explain_filter(weight, false),
        }
    }

    fn explain_terms(&self, terms: &TermSet, weight: f64) -> ExplainedScore {
        let is_single = terms.terms.len() == 1 && terms.documents.is_none();
        self.explain_matches(&self.term_matches(terms), weight, is_single)
    }

    /// A clause that stands for several terms is a union, even if the document has only one.
    fn explain_matches(&self, found: &[TermMatch], weight: f64, is_single: bool) -> ExplainedScore {
        if let ([only], true) = (found, is_single) {
            return self.explain_term(only, weight);
        }
        let parts = found.iter().map(|term| self.explain_term(term, 1.0));
        self.explain_group(parts.collect(), weight, true)
    }

    fn explain_group(
        &self,
        parts: Vec<ExplainedScore>,
        weight: f64,
        is_union: bool,
    ) -> ExplainedScore {
        let (scorer, scores) = (self.matcher.scorer, parts.iter().map(|(score, _)| *score));
        let sum = if is_union { scorer.union_score(scores) } else { scores.sum() };
        let score = weight * sum;
        let text = match scorer {
            ScorerKind::DisMax => {
                format!("{score:.2} = Weight {weight:.2} * children DISMAX {sum:.2}")
            }
            _ if scorer.is_tf_idf() => {
                format!("(Weight {weight:.2} * total children TFIDF {sum:.2})")
            }
            _ => format!("(Weight {weight:.2} * children BM25 {sum:.2})"),
        };
        (score, with_parts(text, parts.into_iter().map(|(_, part)| part).collect()))
    }

    fn explain_term(&self, term: &TermMatch, weight: f64) -> ExplainedScore {
        let TermMatch { key: (source, term_id), idf, freq, score } = *term;
        let score = weight * score;
        let head = format!("{score:.2} = Weight {weight:.2}");
        let text = match self.matcher.scorer {
            ScorerKind::DisMax => format!("DISMAX {head} * Frequency {freq}"),
            ScorerKind::TfIdf | ScorerKind::TfIdfDocNorm => {
                format!("(TFIDF {head} * TF {freq} * IDF {idf:.2})")
            }
            ScorerKind::Bm25 => format!("({head} * IDF {idf:.2} * {})", self.bm25_formula(freq)),
            _ => {
                let name = inverted_index(self.index, source).map(|terms| terms.text(term_id));
                let (prefix, name) = match name.unwrap_or_default() {
                    [STEM_PREFIX, rest @ ..] => ("+", rest),
                    [PHONETIC_PREFIX, rest @ ..] => ("<", rest),
                    [SYNONYM_PREFIX, rest @ ..] => ("~", rest),
                    name => ("", name),
                };
                let (name, formula) = (String::from_utf8_lossy(name), self.standard_formula(freq));
                format!("{prefix}{name}: ({head} * IDF {idf:.2} * {formula})")
            }
        };
        (score, line(text))
    }

    /// Explains `*`, or a clause such as a numeric range.
    fn explain_filter(&self, weight: f64, is_wildcard: bool) -> ExplainedScore {
        let score = weight * self.matcher.term_score(1.0, 1.0, self.doc_len);
        let head = format!("{score:.2} = Weight {weight:.2}");
        let text = match self.matcher.scorer {
            ScorerKind::DisMax => format!("DISMAX {head} * Frequency 1"),
            ScorerKind::TfIdf | ScorerKind::TfIdfDocNorm => format!("(TFIDF {head} * Frequency 1)"),
            ScorerKind::Bm25 => format!("({head} * {})", self.bm25_formula(1.0)),
            _ if !is_wildcard || weight == 0.0 => return self.explain_nothing(),
            _ => format!("*: ({head} * IDF 1.00 * {})", self.standard_formula(1.0)),
        };
        (score, line(text))
    }

    /// Explains a clause that adds nothing.
    fn explain_nothing(&self) -> ExplainedScore {
        let text = match self.matcher.scorer {
            ScorerKind::DisMax => "DISMAX 0.00 = Weight 1.00 * Frequency 0",
            ScorerKind::TfIdf | ScorerKind::TfIdfDocNorm => {
                "(TFIDF 0.00 = Weight 1.00 * Frequency 0)"
            }
            ScorerKind::Bm25 => "Frequency 0 -> value 0",
            _ => "Irrelevant token -> score is 0",
        };
        (0.0, line(text))
    }

    fn bm25_formula(&self, freq: f64) -> String {
        let average = self.matcher.avg_doc_len;
        format!("F {freq} / (F {freq} + k1 1.2 * (1 - b 0.5 + b 0.5 * Average Len {average:.2}))")
    }

    fn standard_formula(&self, freq: f64) -> String {
        format!(
            "(F {freq:.2} * (k1 1.2 + 1)) / (F {freq:.2} + k1 1.2 * (1 - b 0.75 + b 0.75 * Doc Len {} \
             / Average Doc Len {:.2}))",
            self.doc_len, self.matcher.avg_doc_len
        )
    }
}
