//! The operands of a query that match texts: words, phrases, affixes, wildcards and fuzzy terms.
//!
//! An *affix* is a prefix, suffix or infix. The *scope* lists the *attributes* (indexed fields)
//! that terms are restricted to. The *dialect* is the syntax version that `DIALECT` selects. A
//! `ParsedOperand` is a parsed clause, or empty for a stop word.

use super::{
    ParsedOperand, QueryParser, TokenKind,
    scanner::{ScannedWord, is_letter, unescape},
};
use crate::search::{
    error::{QueryError, SyntaxHint},
    query::ast::{ClauseKind, ClauseNotation, FieldScope, QueryClause, TermPattern},
    text::tokenizer::{fold_case, fold_text, tokenize},
};

/// The maximum edit distance of a fuzzy term.
const FUZZY_DISTANCE_MAX: usize = 3;

fn ends_word(byte: &u8) -> bool {
    byte.is_ascii_whitespace() || b"|)".contains(byte)
}

impl<'a> QueryParser<'a> {
    /// Parses an operand that does not start with `@`.
    pub(super) fn text_operand(&mut self) -> Result<ParsedOperand, QueryError> {
        self.count_terms(1)?;
        let clause = match self.peek() {
            Some(b'"' | b'\'') => self.phrase()?,
            Some(b'%') => Some(self.fuzzy()?),
            Some(b'*') => Some(self.star()?),
            Some(b'$') => Some(self.parameter_terms()?),
            _ if self.is_at_glob(ends_word) => {
                let pattern = TermPattern::Glob(fold_case(self.glob()?));
                Some(self.pattern_clause(pattern))
            }
            _ if self.is_at_function() => Some(self.absence_clause()?),
            _ => return self.words(),
        };
        Ok(ParsedOperand::new(clause))
    }

    /// Whether `w'pattern'` comes next. `is_end` has the bytes that end an operand in this place.
    pub(super) fn is_at_glob(&self, is_end: fn(&u8) -> bool) -> bool {
        self.has_newer_operands()
            && (self.rest().starts_with(b"w'") || self.rest().starts_with(b"w\""))
            && self.closes_in_operand(self.at + 1, is_end)
    }

    fn is_at_function(&self) -> bool {
        let is_call = |name: &str| {
            let arguments = || self.rest()[name.len()..].trim_ascii_start().strip_prefix(b"(");
            self.is_at(name)
                && arguments().is_some_and(|at| at.trim_ascii_start().starts_with(b"@"))
        };
        is_call("ismissing") || is_call("isempty")
    }

    /// The fields that a term is restricted to. An index with `NOFIELDS` does not tell them apart.
    fn term_scope(&self) -> FieldScope {
        self.scope.clone().filter(|_| !self.ctx.definition.has_option("NOFIELDS"))
    }

    fn is_stop_word(&self, word: &str) -> bool {
        !self.ctx.keeps_stop_words && self.ctx.definition.is_stop_word(word)
    }

    /// Parses a word or a prefix. In dialect 1, consecutive words are one operand.
    fn words(&mut self) -> Result<ParsedOperand, QueryError> {
        let first = self.peek_word().ok_or_else(|| self.error())?;
        if self.text.get(first.end) == Some(&b'*') {
            self.at = first.end + 1;
            let prefix = TermPattern::Prefix(first.text.into_bytes());
            return Ok(ParsedOperand::new(Some(self.pattern_clause(prefix))));
        }
        if self.is_stop_word(&first.text) {
            self.at = first.end;
            return Ok(ParsedOperand::default());
        }
        let mut words = self.word(first);
        let mut count = 1;
        while self.is_dialect_1
            && self.next_token() == TokenKind::Operand
            && !self.is_at_glob(ends_word)
            && !self.is_at_function()
            && let Some(next) = self.peek_word()
        {
            // In the grammar of Redis, a number ends a list of two or more words.
            let is_prefix = self.text.get(next.end) == Some(&b'*');
            if is_prefix || self.is_stop_word(&next.text) || next.is_number && count > 1 {
                break;
            }
            self.count_terms(1)?;
            self.note_further_condition();
            // With a proximity (`SLOP`, `INORDER`), `joined` makes an intersection.
            words = words.joined(self.word(next), Some(self.ctx.proximity));
            count += 1;
        }
        Ok(words)
    }

    /// Consumes a word. Documents split `1.5` and `covid-19` unless they escape the punctuation, so
    /// such a number matches both forms.
    fn word(&mut self, word: ScannedWord) -> ParsedOperand {
        let follows_word = self.at > 0 && is_letter(self.text[self.at - 1]);
        self.at = word.end;
        let is_split = word.is_number
            && if word.text.starts_with('-') { follows_word } else { word.text.contains('.') };
        let parts = is_split.then(|| self.phrase_clause(tokenize(&word.text))).flatten();
        let clauses = std::iter::once(self.word_clause(word.text)).chain(parts);
        ParsedOperand::new(Some(QueryClause::any_of(clauses.collect())))
    }

    /// A `Term` also matches by its stem, phonetic code and synonyms. `VERBATIM` prevents that.
    fn word_clause(&self, word: String) -> QueryClause {
        self.pattern_clause(match self.ctx.is_verbatim {
            true => TermPattern::Exact(word.into_bytes()),
            false => TermPattern::Term(word),
        })
    }

    /// Whether it is a prefix, suffix or infix that is shorter than `MINPREFIX`.
    pub(super) fn is_too_short(&self, pattern: &TermPattern) -> bool {
        use TermPattern::{Infix, Prefix, Suffix};
        matches!(pattern, Prefix(text) | Suffix(text) | Infix(text)
            if text.len() < self.ctx.affix_bytes_min)
    }

    fn pattern_clause(&self, pattern: TermPattern) -> QueryClause {
        match self.is_too_short(&pattern) {
            true => ClauseKind::Nothing.into(),
            false => ClauseKind::Term { pattern, scope: self.term_scope() }.into(),
        }
    }

    /// Parses `$name` or `$name*`. The value is split into words, and has no operators.
    fn parameter_terms(&mut self) -> Result<QueryClause, QueryError> {
        let text = String::from_utf8_lossy(self.parameter()?);
        let is_prefix = self.accept_adjacent("*");
        if text.is_empty() && !is_prefix {
            return self.empty_clause();
        }
        let words = tokenize(&text);
        self.count_terms(words.len())?;
        let clause = |word: String| match is_prefix {
            true => Some(self.pattern_clause(TermPattern::Prefix(word.into_bytes()))),
            false => (!self.is_stop_word(&word)).then(|| self.word_clause(word)),
        };
        let mut all = QueryClause::all_of(words.into_iter().filter_map(clause).collect());
        if let ClauseKind::And(_, proximity) = &mut all.kind {
            *proximity = self.ctx.proximity;
        }
        Ok(all)
    }

    /// Parses a quoted phrase or prefix. `None` if it has only stop words.
    fn phrase(&mut self) -> Result<Option<QueryClause>, QueryError> {
        let text = self.quoted()?;
        if text.is_empty() {
            self.require_newer_operands()?;
            return self.empty_clause().map(Some);
        }
        if self.accept_adjacent("*") {
            self.require_newer_operands()?;
            return Ok(Some(self.pattern_clause(TermPattern::Prefix(fold_case(&unescape(text))))));
        }
        let mut terms = tokenize(&String::from_utf8_lossy(text));
        self.count_terms(terms.len())?;
        terms.retain(|word| !self.ctx.definition.is_stop_word(word));
        let notation =
            if self.is_dialect_1 { ClauseNotation::Plain } else { ClauseNotation::Quoted };
        Ok(self.phrase_clause(terms).map(|clause| QueryClause { notation, ..clause }))
    }

    fn phrase_clause(&self, mut terms: Vec<String>) -> Option<QueryClause> {
        match terms.len() {
            0 => None,
            1 => Some(self.pattern_clause(TermPattern::Exact(terms.remove(0).into_bytes()))),
            _ => Some(ClauseKind::Phrase { terms, scope: self.term_scope() }.into()),
        }
    }

    /// The clause that matches empty texts.
    fn empty_clause(&self) -> Result<QueryClause, QueryError> {
        let attributes = &self.ctx.definition.attributes;
        let is_indexed = match &self.scope {
            Some(scope) => scope.iter().all(|at| attributes[*at].indexes_empty),
            None => attributes.iter().any(|attribute| attribute.indexes_empty),
        };
        if !is_indexed {
            return Err(self.syntax_error(Some(SyntaxHint::IndexEmpty)));
        }
        Ok(self.pattern_clause(TermPattern::Exact(Vec::new())))
    }

    /// Parses `w'pattern'`.
    pub(super) fn glob(&mut self) -> Result<&'a [u8], QueryError> {
        self.require_newer_operands()?;
        self.at += 1;
        let text = self.quoted()?;
        match text.strip_prefix(b"$") {
            Some(name) => self.parameter_value(name.to_vec()),
            None => Ok(text),
        }
    }

    /// Parses the word or parameter within a pattern, if one comes next.
    fn pattern_word(&mut self) -> Result<Option<String>, QueryError> {
        if self.peek() == Some(b'$') {
            return Ok(Some(fold_text(&String::from_utf8_lossy(self.parameter()?))));
        }
        let Some(word) = self.peek_word() else { return Ok(None) };
        self.at = word.end;
        Ok(Some(word.text))
    }

    fn fuzzy(&mut self) -> Result<QueryClause, QueryError> {
        let mut distance = 0;
        while distance < FUZZY_DISTANCE_MAX && self.accept("%") {
            distance += 1;
        }
        self.skip_space();
        let word = self.pattern_word()?.ok_or_else(|| self.error())?;
        for _ in 0..distance {
            self.expect("%")?;
        }
        Ok(self.pattern_clause(TermPattern::Fuzzy(word, distance)))
    }

    /// Parses `*`, `*suffix` or `*infix*`.
    fn star(&mut self) -> Result<QueryClause, QueryError> {
        self.at += 1;
        let word = if self.peek() == Some(b'"') {
            self.require_newer_operands()?;
            fold_case(&unescape(self.quoted()?))
        } else if let Some(word) = self.pattern_word()? {
            word.into_bytes()
        } else {
            if !self.operators.is_empty() || self.next_token() != TokenKind::End {
                self.require_newer_operands()?;
            }
            return Ok(ClauseKind::All.into());
        };
        let is_infix = self.accept_adjacent("*");
        let pattern = if is_infix { TermPattern::Infix(word) } else { TermPattern::Suffix(word) };
        Ok(self.pattern_clause(pattern))
    }
}
