//! Rewrites the words of a Chinese query into phrases of the characters and *bigrams* (pairs of
//! characters) that are indexed. Such a phrase matches anywhere within a sentence.

use super::QueryParser;
use crate::search::{
    error::QueryError,
    query::ast::{ClauseKind, FieldScope, QueryClause, TermPattern},
    text::chinese::{is_han, pieces},
};

/// Whether the index has a word in several tokens, or without its punctuation.
fn is_split(word: &str) -> bool {
    pieces(word).next().is_some_and(|first| first.text != word)
}

fn term(pattern: TermPattern, scope: &FieldScope) -> QueryClause {
    ClauseKind::Term { pattern, scope: scope.clone() }.into()
}

impl QueryParser<'_> {
    /// Rewrites a clause, and those within it.
    pub(super) fn split_chinese(&mut self, clause: &mut QueryClause) -> Result<(), QueryError> {
        use TermPattern::{Exact, Infix, Prefix, Suffix, Term};
        let rewritten = match &mut clause.kind {
            ClauseKind::And(clauses, _) | ClauseKind::Or(clauses) => {
                return clauses.iter_mut().try_for_each(|clause| self.split_chinese(clause));
            }
            ClauseKind::Not(clause) | ClauseKind::Optional(clause) => {
                return self.split_chinese(clause);
            }
            ClauseKind::Phrase { terms, scope } => {
                self.bigram_phrase(&terms.iter().map(String::as_str).collect::<Vec<_>>(), scope)?
            }
            ClauseKind::Term { pattern, scope } => match &*pattern {
                Term(word) => self.word_or_synonyms(word, scope)?,
                Exact(word) | Prefix(word) | Suffix(word) | Infix(word) => {
                    let word = std::str::from_utf8(word).ok().filter(|word| is_split(word));
                    let Some(word) = word else { return Ok(()) };
                    self.affix_phrase(word, pattern, scope)?
                }
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        clause.kind = rewritten.kind;
        Ok(())
    }

    /// The phrase that has a term for each position of these words.
    fn bigram_phrase(
        &mut self,
        words: &[&str],
        scope: &FieldScope,
    ) -> Result<QueryClause, QueryError> {
        let (mut terms, mut follows_bigram, mut ends_in_bigram) = (Vec::new(), false, false);
        for piece in words.iter().flat_map(|word| pieces(word)) {
            self.count_terms(1)?;
            let is_indexed = !self.ctx.definition.is_stop_word(piece.text);
            if is_indexed {
                terms.push(piece.bigram.unwrap_or(piece.text).to_owned());
                ends_in_bigram = follows_bigram && piece.bigram.is_none();
            }
            follows_bigram = is_indexed && piece.bigram.is_some();
        }
        // The last bigram implies the last character.
        terms.truncate(terms.len() - usize::from(ends_in_bigram));
        Ok(match terms.len() {
            0 => ClauseKind::Nothing.into(),
            1 => term(TermPattern::Exact(terms.remove(0).into_bytes()), scope),
            _ => ClauseKind::Phrase { terms, scope: scope.clone() }.into(),
        })
    }

    /// The index knows only the synonyms that are single tokens, so the query lists the others.
    fn word_or_synonyms(
        &mut self,
        word: &str,
        scope: &FieldScope,
    ) -> Result<QueryClause, QueryError> {
        let definition = self.ctx.definition;
        let groups: Vec<&[u8]> = definition.synonym_groups(word).collect();
        let whole = || term(TermPattern::Term(word.to_owned()), scope);
        if groups.is_empty() {
            return if is_split(word) { self.bigram_phrase(&[word], scope) } else { Ok(whole()) };
        }
        // Comparing a synonym takes a small part of the time of a term.
        self.count_terms(definition.synonyms.len() / 16)?;
        let mut clauses = vec![whole()];
        for (other, own) in &definition.synonyms {
            if own.iter().any(|group| groups.contains(&&group.name[..])) && is_split(other) {
                clauses.push(self.bigram_phrase(&[other], scope)?);
            }
        }
        Ok(QueryClause::any_of(clauses))
    }

    /// A `*` matters only next to Latin letters, which become a pattern of their own.
    fn affix_phrase(
        &mut self,
        mut word: &str,
        pattern: &TermPattern,
        scope: &FieldScope,
    ) -> Result<QueryClause, QueryError> {
        use TermPattern::{Infix, Prefix, Suffix};
        let mut clauses = Vec::new();
        if matches!(pattern, Prefix(_) | Infix(_))
            && let Some(last) = pieces(word).last().filter(|it| !it.text.starts_with(is_han))
        {
            clauses.push(term(Prefix(last.text.into()), scope));
            word = &word[..last.range.start];
        }
        if matches!(pattern, Suffix(_) | Infix(_))
            && let Some(first) = pieces(word).next().filter(|it| !it.text.starts_with(is_han))
        {
            clauses.push(term(Suffix(first.text.into()), scope));
            word = &word[first.range.end..];
        }
        if pieces(word).next().is_some() {
            clauses.push(self.bigram_phrase(&[word], scope)?);
        }
        Ok(QueryClause::all_of(clauses))
    }
}
