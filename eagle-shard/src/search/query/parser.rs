//! The parser of the RediSearch query language, dialect 2.
//!
//! ```text
//!  union  = all ('|' all)*                    all  = (['-' | '~'] part [=> {$weight: 2; ...}])*
//!  part   = word | pre* | *suf | %fuzzy% | "a phrase" | w'w?ld*' | * | (union) | ismissing(@a)
//!         | @a|b: part | @a:{tag | tag} | @a:[1 (5] | @a >= 1 | @a:[13.4 52.5 5 km]
//!         | @a:[VECTOR_RANGE 0.2 $vector] | @a:[WITHIN $shape] | ''
//!  query  = union [=> [KNN 10 @a $vector AS name]]
//! ```
//!
//! `$name` stands for a parameter. `\` escapes the next character.

use std::sync::Arc;

use ahash::AHashMap;
use eagle_resp::parse_f64;

use super::ast::{
    ClauseKind, FieldScope, KnnClause, QueryClause, SearchQuery, TermPattern, TermProximity,
    is_text,
};
use crate::search::{
    error::{QueryError, SyntaxHint},
    index::geometry::{GeoShape, ShapeRelation},
    schema::{FieldSchema, FieldType, IndexDefinition},
    text::tokenizer::{fold_case, tokenize},
    vector::distance::FloatVector,
};

/// The maximum nesting depth of clauses.
const DEPTH_MAX: usize = 64;
/// The maximum number of terms, tags and other conditions. Each takes memory on every shard.
const TERMS_MAX: usize = 1 << 20;
/// The maximum bytes of a query, counting each use of a parameter.
const BYTES_MAX: usize = 16 << 20;

/// The radius units, in meters.
const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];

/// The schema and options that a query is parsed with.
pub(super) struct ParseContext<'a> {
    pub(super) definition: &'a IndexDefinition,
    pub(super) parameters: &'a [(&'a [u8], &'a [u8])],
    /// `VERBATIM`: no expansion to stems, phonetic codes or synonyms.
    pub(super) is_verbatim: bool,
    /// `NOSTOPWORDS`: stop words are kept.
    pub(super) keeps_stop_words: bool,
    pub(super) scope: FieldScope,
}

struct QueryParser<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    scope: FieldScope,
    ctx: &'a ParseContext<'a>,
    parameters: AHashMap<&'a [u8], &'a [u8]>,
    /// The running totals for [`TERMS_MAX`] and [`BYTES_MAX`].
    term_count: usize,
    byte_count: usize,
}

/// Parses a query.
pub(super) fn parse(text: &[u8], ctx: &ParseContext<'_>) -> Result<SearchQuery, QueryError> {
    let mut parser = QueryParser {
        text,
        at: 0,
        depth: 0,
        scope: ctx.scope.clone(),
        ctx,
        // If a name is repeated, the first value wins.
        parameters: ctx.parameters.iter().rev().copied().collect(),
        term_count: 0,
        byte_count: 0,
    };
    parser.count_bytes(text.len())?;
    let clause = parser.union()?;
    let knn = if parser.accept("=>") { Some(parser.knn()?) } else { None };
    parser.skip_space();
    if parser.at < text.len() {
        return Err(parser.error());
    }
    Ok(SearchQuery { clause, knn })
}

/// Converts a radius to meters.
pub(super) fn to_meters(radius: f64, unit: &[u8]) -> Option<f64> {
    let is_match = |(name, _): &&(&str, f64)| unit.eq_ignore_ascii_case(name.as_bytes());
    UNITS.iter().find(is_match).map(|(_, scale)| radius * scale)
}

fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

impl<'a> QueryParser<'a> {
    fn error(&self) -> QueryError {
        self.syntax_error(None)
    }

    fn syntax_error(&self, hint: Option<SyntaxHint>) -> QueryError {
        let offset = self.at.min(self.text.len());
        let near = String::from_utf8_lossy(&self.text[offset..self.text.len().min(offset + 20)]);
        QueryError::Syntax { offset, near: near.into_owned(), hint }
    }

    fn count_terms(&mut self, count: usize) -> Result<(), QueryError> {
        self.term_count += count;
        if self.term_count > TERMS_MAX {
            return Err(QueryError::TooManyTerms { max: TERMS_MAX });
        }
        Ok(())
    }

    fn count_bytes(&mut self, count: usize) -> Result<(), QueryError> {
        self.byte_count += count;
        if self.byte_count > BYTES_MAX {
            return Err(QueryError::TooLong { max: BYTES_MAX });
        }
        Ok(())
    }

    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    fn skip_space(&mut self) {
        while self.peek().is_some_and(|byte| byte.is_ascii_whitespace() || byte < b' ') {
            self.at += 1;
        }
    }

    /// Consumes this token, ignoring case, if it comes next.
    fn accept(&mut self, token: &str) -> bool {
        self.skip_space();
        let next = self.text.get(self.at..self.at + token.len());
        let is_next = next.is_some_and(|next| next.eq_ignore_ascii_case(token.as_bytes()));
        self.at += if is_next { token.len() } else { 0 };
        is_next
    }

    fn expect(&mut self, token: &str) -> Result<(), QueryError> {
        if self.accept(token) { Ok(()) } else { Err(self.error()) }
    }

    fn union(&mut self) -> Result<QueryClause, QueryError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(QueryError::TooDeep);
        }
        let mut clauses = vec![self.intersection()?];
        while self.accept("|") {
            let (terms_before, clause) = (self.term_count, self.intersection()?);
            // An empty alternative is a clause, too.
            self.count_terms(usize::from(self.term_count == terms_before))?;
            clauses.push(clause);
        }
        self.depth -= 1;
        Ok(QueryClause::any_of(clauses))
    }

    fn intersection(&mut self) -> Result<QueryClause, QueryError> {
        let mut clauses = Vec::new();
        loop {
            self.skip_space();
            let is_end = self.text[self.at..].starts_with(b"=>");
            match self.peek() {
                None | Some(b')' | b'|' | b'}' | b']') => return Ok(QueryClause::all_of(clauses)),
                _ if is_end => return Ok(QueryClause::all_of(clauses)),
                _ => clauses.extend(self.clause()?),
            }
        }
    }

    /// Parses a clause with its sign and attributes. `None` for a stop word or an ignored
    /// character.
    fn clause(&mut self) -> Result<Option<QueryClause>, QueryError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(QueryError::TooDeep);
        }
        let mut clause = match self.peek() {
            Some(sign @ (b'-' | b'~')) => {
                self.at += 1;
                self.skip_space();
                self.count_terms(1)?;
                let part = if self.peek().is_some() { self.clause()? } else { None };
                part.map(Box::new).map(|clause| match sign {
                    b'-' => ClauseKind::Not(clause).into(),
                    _ => ClauseKind::Optional(clause).into(),
                })
            }
            _ => self.atom()?,
        };
        let begin = self.at;
        if self.accept("=>") {
            if self.accept("{") {
                self.attributes(|name, value| match &mut clause {
                    Some(clause) => clause.set_attribute(name, value),
                    None => Ok(()),
                })?;
            } else {
                self.at = begin;
            }
        }
        self.depth -= 1;
        Ok(clause)
    }

    /// Parses `$name: value; ...}`.
    fn attributes(
        &mut self,
        mut apply: impl FnMut(&str, &[u8]) -> Result<(), QueryError>,
    ) -> Result<(), QueryError> {
        while !self.accept("}") {
            self.expect("$")?;
            let name = String::from_utf8_lossy(&self.name()?).to_lowercase();
            self.expect(":")?;
            let value = self.value(b";}")?;
            apply(&name, &value)?;
            self.accept(";");
        }
        Ok(())
    }

    /// Parses a parameter, or a value up to whitespace or one of these characters.
    fn value(&mut self, ends: &[u8]) -> Result<Vec<u8>, QueryError> {
        self.skip_space();
        if self.peek() == Some(b'$') {
            self.at += 1;
            return self.parameter().map(<[u8]>::to_vec);
        }
        let rest = &self.text[self.at..];
        let is_end = |byte: &u8| byte.is_ascii_whitespace() || ends.contains(byte);
        let len = rest.iter().position(is_end).unwrap_or(rest.len());
        if len == 0 {
            return Err(self.error());
        }
        self.at += len;
        Ok(rest[..len].to_vec())
    }

    /// The value of the parameter whose name comes next.
    fn parameter(&mut self) -> Result<&'a [u8], QueryError> {
        let name = self.name()?;
        let found = self.parameters.get(&name[..]).copied();
        let value = found.ok_or(QueryError::UnknownParameter { name })?;
        self.count_bytes(value.len())?;
        Ok(value)
    }

    /// Parses a name of letters and `\`-escaped characters.
    fn name(&mut self) -> Result<Vec<u8>, QueryError> {
        let mut name = Vec::new();
        while let Some(byte) = self.peek() {
            match (byte, self.text.get(self.at + 1)) {
                (b'\\', Some(escaped)) => {
                    name.push(*escaped);
                    self.at += 1;
                }
                _ if is_letter(byte) => name.push(byte),
                _ => break,
            }
            self.at += 1;
        }
        if name.is_empty() { Err(self.error()) } else { Ok(name) }
    }

    fn atom(&mut self) -> Result<Option<QueryClause>, QueryError> {
        self.count_terms(1)?;
        for word in ["ismissing(", "isempty("] {
            if self.accept(word) {
                self.expect("@")?;
                let attribute = self.attribute()?;
                self.expect(")")?;
                return self.absence_clause(attribute, word == "ismissing(").map(Some);
            }
        }
        match self.peek() {
            Some(b'(') => {
                self.at += 1;
                let clause = self.union()?;
                self.expect(")")?;
                // A group of only stop words is not a condition.
                Ok(Some(clause).filter(|clause| !matches!(clause.kind, ClauseKind::Nothing)))
            }
            Some(b'"') => self.phrase(),
            Some(b'\'') if self.is_at_quotes() => self.quoted_terms(),
            Some(b'@') => self.field().map(Some),
            Some(b'%') => self.fuzzy().map(Some),
            Some(b'*') => self.star().map(Some),
            Some(b'$') => {
                self.at += 1;
                let text = String::from_utf8_lossy(self.parameter()?).into_owned();
                let is_prefix = self.peek() == Some(b'*');
                self.at += usize::from(is_prefix);
                let pattern = |word| match is_prefix {
                    true => TermPattern::Prefix(word),
                    false => TermPattern::Term(String::from_utf8_lossy(&word).into_owned()),
                };
                let words = tokenize(&text).into_iter().map(String::into_bytes);
                self.count_terms(words.len())?;
                let words = words.filter_map(|word| self.term_clause(pattern(word)));
                Ok(Some(QueryClause::all_of(words.collect())))
            }
            Some(b'w') if self.text.get(self.at + 1) == Some(&b'\'') => {
                let pattern = fold_case(&self.glob()?);
                Ok(self.term_clause(TermPattern::Glob(pattern)))
            }
            Some(byte) if is_letter(byte) || byte == b'\\' => {
                let word = fold_case(&self.name()?);
                if self.peek() == Some(b'*') {
                    self.at += 1;
                    return Ok(self.term_clause(TermPattern::Prefix(word)));
                }
                Ok(self.term_clause(TermPattern::Term(String::from_utf8_lossy(&word).into_owned())))
            }
            Some(b'{' | b'[' | b':' | b'=' | b';') | None => Err(self.error()),
            Some(_) => {
                self.at += 1;
                Ok(None)
            }
        }
    }

    /// Whether a single-quoted group comes next, and not an apostrophe within a word.
    fn is_at_quotes(&self) -> bool {
        let (before, after) = (&self.text[..self.at], &self.text[self.at + 1..]);
        !before.last().is_some_and(|byte| is_letter(*byte)) && after.contains(&b'\'')
    }

    /// Parses terms in single quotes, which group like parentheses.
    fn quoted_terms(&mut self) -> Result<Option<QueryClause>, QueryError> {
        self.at += 1;
        if self.peek() == Some(b'\'') {
            self.at += 1;
            return self.empty_clause().map(Some);
        }
        let mut clauses = Vec::new();
        while !self.accept("'") {
            clauses.extend(self.atom()?);
        }
        Ok(Some(clauses).filter(|clauses| !clauses.is_empty()).map(QueryClause::all_of))
    }

    /// The clause for a term. `None` for a stop word.
    fn term_clause(&self, pattern: TermPattern) -> Option<QueryClause> {
        let pattern = match pattern {
            TermPattern::Term(word) => {
                if !self.ctx.keeps_stop_words && self.ctx.definition.is_stop_word(&word) {
                    return None;
                }
                match self.ctx.is_verbatim {
                    true => TermPattern::Exact(word.into_bytes()),
                    false => TermPattern::Term(word),
                }
            }
            pattern => pattern,
        };
        Some(ClauseKind::Term { pattern, scope: self.scope.clone() }.into())
    }

    fn phrase(&mut self) -> Result<Option<QueryClause>, QueryError> {
        let text = self.quoted(b'"')?;
        if text.is_empty() {
            return self.empty_clause().map(Some);
        }
        let mut terms = tokenize(&String::from_utf8_lossy(&text));
        self.count_terms(terms.len())?;
        terms.retain(|word| !self.ctx.definition.is_stop_word(word));
        Ok(match terms.len() {
            0 => None,
            1 => {
                let pattern = TermPattern::Exact(terms.remove(0).into_bytes());
                Some(ClauseKind::Term { pattern, scope: self.scope.clone() }.into())
            }
            _ => Some(ClauseKind::Phrase { terms, scope: self.scope.clone() }.into()),
        })
    }

    /// The clause that matches empty texts.
    fn empty_clause(&self) -> Result<QueryClause, QueryError> {
        let attributes = &self.ctx.definition.attributes;
        let names = self.scope.as_deref().unwrap_or_default();
        if names.iter().any(|at| !attributes[*at].indexes_empty) {
            return Err(self.syntax_error(Some(SyntaxHint::IndexEmpty)));
        }
        let pattern = TermPattern::Exact(Vec::new());
        Ok(ClauseKind::Term { pattern, scope: self.scope.clone() }.into())
    }

    /// Parses the text between two quotes, keeping its backslashes.
    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, QueryError> {
        let begin = self.at + 1;
        let mut at = begin;
        while let Some(byte) = self.text.get(at) {
            match byte {
                b'\\' => at += 1,
                byte if *byte == quote => {
                    self.at = at + 1;
                    return Ok(self.text[begin..at].to_vec());
                }
                _ => {}
            }
            at += 1;
        }
        Err(self.error())
    }

    fn glob(&mut self) -> Result<Vec<u8>, QueryError> {
        self.at += 1;
        let text = self.quoted(b'\'')?;
        match text.strip_prefix(b"$") {
            Some(name) => {
                let value = self.parameters.get(name).copied().ok_or_else(|| self.error())?;
                self.count_bytes(value.len())?;
                Ok(value.to_vec())
            }
            None => Ok(text),
        }
    }

    fn fuzzy(&mut self) -> Result<QueryClause, QueryError> {
        let mut distance = 0;
        while self.peek() == Some(b'%') {
            self.at += 1;
            distance += 1;
        }
        let word = match self.peek() {
            Some(b'$') => {
                self.at += 1;
                fold_case(self.parameter()?)
            }
            _ => fold_case(&self.name()?),
        };
        for _ in 0..distance {
            self.expect("%")?;
        }
        if distance > 3 {
            return Err(self.error());
        }
        let pattern = TermPattern::Fuzzy(String::from_utf8_lossy(&word).into_owned(), distance);
        Ok(ClauseKind::Term { pattern, scope: self.scope.clone() }.into())
    }

    /// `*`, `*suffix` or `*infix*`.
    fn star(&mut self) -> Result<QueryClause, QueryError> {
        self.at += 1;
        let word = match self.peek() {
            Some(b'$') => {
                self.at += 1;
                fold_case(self.parameter()?)
            }
            Some(byte) if is_letter(byte) || byte == b'\\' => fold_case(&self.name()?),
            _ => return Ok(ClauseKind::All.into()),
        };
        let is_infix = self.peek() == Some(b'*');
        self.at += usize::from(is_infix);
        let pattern = if is_infix { TermPattern::Infix(word) } else { TermPattern::Suffix(word) };
        Ok(ClauseKind::Term { pattern, scope: self.scope.clone() }.into())
    }

    /// The attribute whose name comes next.
    fn attribute(&mut self) -> Result<usize, QueryError> {
        let at = self.at;
        let name = self.name()?;
        let found = self.ctx.definition.attribute_index(&name);
        found.ok_or(QueryError::UnknownField { offset: at, field: name })
    }

    fn absence_clause(
        &self,
        attribute: usize,
        is_missing: bool,
    ) -> Result<QueryClause, QueryError> {
        let known = &self.ctx.definition.attributes[attribute];
        if is_missing && known.indexes_missing {
            return Ok(ClauseKind::Missing { attribute }.into());
        }
        let pattern = TermPattern::Exact(Vec::new());
        if !is_missing && known.indexes_empty {
            return Ok(match is_text(known) {
                true => ClauseKind::Term { pattern, scope: Some([attribute].into()) },
                false => ClauseKind::Tags { attribute, patterns: vec![pattern] },
            }
            .into());
        }
        let (function, option) =
            if is_missing { ("ismissing", "INDEXMISSING") } else { ("isempty", "INDEXEMPTY") };
        Err(QueryError::MissingFieldOption { function, field: known.name.clone(), option })
    }

    /// Parses a clause that starts with `@`.
    fn field(&mut self) -> Result<QueryClause, QueryError> {
        self.at += 1;
        let begin = self.at;
        let first = self.attribute()?;
        for (sign, exclusive, is_low) in
            [(">=", false, true), ("<=", false, false), (">", true, true), ("<", true, false)]
        {
            if self.accept(sign) {
                let number = self.number(b")|")?.0;
                let ends = match is_low {
                    true => [number, f64::INFINITY],
                    false => [f64::NEG_INFINITY, number],
                };
                return self.range(first, ends, [exclusive && is_low, exclusive && !is_low]);
            }
        }
        for (sign, is_not) in [("==", false), ("!=", true)] {
            if self.accept(sign) {
                let number = self.number(b")|")?.0;
                let range = self.range(first, [number; 2], [false; 2])?;
                return Ok(match is_not {
                    true => ClauseKind::Not(Box::new(range)).into(),
                    false => range,
                });
            }
        }
        let mut names = vec![first];
        while self.accept("|") {
            self.accept("@");
            names.push(self.attribute()?);
        }
        self.expect(":")?;
        self.skip_space();
        let attribute = &self.ctx.definition.attributes[first];
        match (self.peek(), &attribute.kind) {
            (Some(b'{'), FieldType::Tag { .. }) => self.tags(first),
            (Some(b'['), kind) if !is_text(attribute) => self.brackets(first, kind),
            (Some(b'{' | b'['), _) | (None, _) => Err(self.error()),
            _ => {
                let is_word = |at: &usize| is_text(&self.ctx.definition.attributes[*at]);
                if !names.iter().all(is_word) {
                    self.at = begin;
                    return Err(self.syntax_error(Some(SyntaxHint::TextField)));
                }
                let outer = self.scope.replace(names.into());
                let clause = self.clause();
                self.scope = outer;
                Ok(clause?.unwrap_or_else(|| ClauseKind::Nothing.into()))
            }
        }
    }

    fn range(
        &self,
        attribute: usize,
        bounds: [f64; 2],
        exclusive: [bool; 2],
    ) -> Result<QueryClause, QueryError> {
        match self.ctx.definition.attributes[attribute].kind {
            FieldType::Numeric => Ok(ClauseKind::Range { attribute, bounds, exclusive }.into()),
            _ => Err(self.syntax_error(Some(SyntaxHint::NumericField))),
        }
    }

    /// Parses a bound, and whether it is exclusive: `5`, `(5`, `-inf`, `$number`.
    fn number(&mut self, ends: &[u8]) -> Result<(f64, bool), QueryError> {
        let is_exclusive = self.accept("(");
        let is_minus = self.text[self.at..].starts_with(b"-$");
        self.at += usize::from(is_minus);
        let begin = self.at;
        let text = self.value(ends)?;
        let Some(number) = parse_f64(&text) else {
            self.at = begin;
            return Err(self.syntax_error(Some(SyntaxHint::Number)));
        };
        Ok((if is_minus { -number } else { number }, is_exclusive))
    }

    /// `[1 (5]`, `[13.4 52.5 5 km]` or `[VECTOR_RANGE 0.2 $vector]`.
    fn brackets(&mut self, attribute: usize, kind: &FieldType) -> Result<QueryClause, QueryError> {
        const ENDS: &[u8] = b"],";
        self.expect("[")?;
        let clause = match kind {
            FieldType::Numeric => {
                let (low, open_low) = self.number(ENDS)?;
                self.accept(",");
                self.skip_space();
                let (high, open_high) = match self.peek() {
                    Some(b']') => (low, open_low),
                    _ => self.number(ENDS)?,
                };
                self.range(attribute, [low, high], [open_low, open_high])?
            }
            FieldType::Geo => {
                let mut numbers = [0.0; 3];
                for number in &mut numbers {
                    *number = self.number(ENDS)?.0;
                    self.accept(",");
                }
                let unit = self.value(ENDS)?;
                let radius_m =
                    to_meters(numbers[2], &unit).ok_or(QueryError::InvalidGeoUnit { unit })?;
                let center = [numbers[0], numbers[1]];
                ClauseKind::GeoRadius { attribute, center, radius_m }.into()
            }
            FieldType::GeoShape { is_flat } => self.shape(attribute, *is_flat)?,
            FieldType::Vector(_) => {
                self.expect("VECTOR_RANGE")?;
                let radius = self.number(ENDS)?.0;
                if radius < 0.0 {
                    return Err(QueryError::NegativeRadius);
                }
                let vector = self.vector(attribute)?;
                ClauseKind::VectorRange { attribute, radius, vector, name: None }.into()
            }
            _ => return Err(self.error()),
        };
        self.expect("]")?;
        Ok(clause)
    }

    /// `WITHIN $shape`
    fn shape(&mut self, attribute: usize, is_flat: bool) -> Result<QueryClause, QueryError> {
        let begin = self.at;
        let Some(relation) = ShapeRelation::from_name(&self.value(b"]")?) else {
            self.at = begin;
            return Err(self.syntax_error(Some(SyntaxHint::ShapeRelation)));
        };
        self.expect("$")?;
        let text = self.parameter()?;
        let shape = GeoShape::parse(text, is_flat)
            .ok_or_else(|| QueryError::InvalidShape { text: text.to_vec() })?;
        Ok(ClauseKind::Shape { attribute, relation, shape: Arc::new(shape) }.into())
    }

    /// Parses a vector parameter.
    fn vector(&mut self, attribute: usize) -> Result<FloatVector, QueryError> {
        self.expect("$")?;
        let bytes = self.parameter()?;
        let FieldSchema { kind, name, .. } = &self.ctx.definition.attributes[attribute];
        let FieldType::Vector(params) = kind else {
            return Err(QueryError::NotAVectorField { field: name.clone() });
        };
        params.decode(bytes).ok_or_else(|| QueryError::WrongVectorSize {
            actual: bytes.len(),
            expected: params.dimensions * params.element_type.bytes(),
        })
    }

    /// `{one | two words | pre*}`
    fn tags(&mut self, attribute: usize) -> Result<QueryClause, QueryError> {
        self.at += 1;
        let kind = &self.ctx.definition.attributes[attribute].kind;
        let is_exact = matches!(kind, FieldType::Tag { is_case_sensitive: true, .. });
        let fold = |text: &[u8]| if is_exact { text.to_vec() } else { fold_case(text) };
        let mut patterns = Vec::new();
        loop {
            self.skip_space();
            self.count_terms(1)?;
            if self.text[self.at..].starts_with(b"w'") {
                patterns.push(TermPattern::Glob(fold(&self.glob()?)));
                self.skip_space();
            } else {
                patterns.push(self.tag(&fold)?);
            }
            match self.peek() {
                Some(b'|') => self.at += 1,
                Some(b'}') => break,
                _ => return Err(self.error()),
            }
        }
        self.at += 1;
        Ok(ClauseKind::Tags { attribute, patterns }.into())
    }

    fn tag(&mut self, fold: &dyn Fn(&[u8]) -> Vec<u8>) -> Result<TermPattern, QueryError> {
        // Trailing whitespace is dropped, unless it is escaped.
        let (mut tag, mut kept, mut stars) = (Vec::new(), 0, [false; 2]);
        while let Some(byte) = self.peek().filter(|byte| !b"|}".contains(byte)) {
            match byte {
                b'\\' if self.at + 1 < self.text.len() => {
                    self.at += 1;
                    tag.push(self.text[self.at]);
                    kept = tag.len();
                }
                b'*' => stars[usize::from(!tag.is_empty())] = true,
                b'$' if tag.is_empty() => {
                    self.at += 1;
                    tag.extend_from_slice(self.parameter()?);
                    kept = tag.len();
                    continue;
                }
                b'"' => {
                    let text = self.quoted(b'"')?;
                    let mut bytes = text.iter();
                    while let Some(byte) = bytes.next() {
                        let byte = if *byte == b'\\' { bytes.next().unwrap_or(byte) } else { byte };
                        tag.push(*byte);
                    }
                    kept = tag.len();
                    continue;
                }
                byte => {
                    tag.push(byte);
                    kept = if byte.is_ascii_whitespace() { kept } else { tag.len() };
                }
            }
            self.at += 1;
        }
        tag.truncate(kept);
        let tag = fold(&tag);
        Ok(match stars {
            [false, false] => TermPattern::Exact(tag),
            [false, true] => TermPattern::Prefix(tag),
            [true, false] => TermPattern::Suffix(tag),
            [true, true] => TermPattern::Infix(tag),
        })
    }

    /// `[KNN 10 @picture $vector EF_RUNTIME 20 AS distance]`
    fn knn(&mut self) -> Result<KnnClause, QueryError> {
        self.expect("[")?;
        self.expect("KNN")?;
        let count = self.number(b"@")?.0;
        if !(1.0..=1e9).contains(&count) || count.fract() != 0.0 {
            return Err(QueryError::InvalidKnnCount);
        }
        self.expect("@")?;
        let attribute = self.attribute()?;
        self.skip_space();
        let vector = self.vector(attribute)?;
        let field = &self.ctx.definition.attributes[attribute].name;
        let distance_name = [b"__", &field[..], b"_score"].concat();
        let count = count as usize;
        let mut knn_clause = KnnClause {
            count,
            attribute,
            vector,
            distance_name,
            ef_runtime: None,
            is_exact: false,
        };
        while !self.accept("]") {
            let option = self.value(b"]")?;
            knn_clause.set_option(&option, &self.value(b"]")?)?;
        }
        if self.accept("=>") {
            self.expect("{")?;
            self.attributes(|attribute, value| knn_clause.set_option(attribute.as_bytes(), value))?;
        }
        Ok(knn_clause)
    }
}

/// Applies the request's `SLOP` and `INORDER` to the top-level intersection.
pub(super) fn apply_proximity(query: &mut SearchQuery, options: TermProximity) {
    if let ClauseKind::And(_, proximity) = &mut query.clause.kind {
        proximity.slop = proximity.slop.or(options.slop);
        proximity.in_order |= options.in_order;
    }
}

#[cfg(test)]
mod tests;
