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

use super::ast::{Clause, Criterion, Nearest, Nearness, Pattern, Question, Within, is_text};
use crate::search::{
    index::geometry::{GeoShape, Relation},
    schema::{Attribute, AttributeKind, Definition},
    text::tokenizer::{folded, words_of},
    vector::distance::Vector,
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
pub(super) struct QueryTerms<'a> {
    pub(super) definition: &'a Definition,
    pub(super) parameters: &'a [(&'a [u8], &'a [u8])],
    /// `VERBATIM`: no expansion to stems, phonetic codes or synonyms.
    pub(super) is_verbatim: bool,
    /// `NOSTOPWORDS`: stop words are kept.
    pub(super) keeps_stop_words: bool,
    pub(super) within: Within,
}

struct QueryReader<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    within: Within,
    terms: &'a QueryTerms<'a>,
    parameters: AHashMap<&'a [u8], &'a [u8]>,
    /// The running totals for [`TERMS_MAX`] and [`BYTES_MAX`].
    term_count: usize,
    byte_count: usize,
}

/// Parses a query.
pub(super) fn parse(text: &[u8], terms: &QueryTerms<'_>) -> Result<Question, String> {
    let mut reader = QueryReader {
        text,
        at: 0,
        depth: 0,
        within: terms.within.clone(),
        terms,
        // If a name is repeated, the first value wins.
        parameters: terms.parameters.iter().rev().copied().collect(),
        term_count: 0,
        byte_count: 0,
    };
    reader.count_bytes(text.len())?;
    let clause = reader.union()?;
    let nearest = if reader.takes("=>") { Some(reader.nearest()?) } else { None };
    reader.skip();
    if reader.at < text.len() {
        return Err(reader.error());
    }
    Ok(Question { clause, nearest })
}

/// Converts a radius to meters.
pub(super) fn meters(radius: f64, unit: &[u8]) -> Option<f64> {
    let is_it = |(name, _): &&(&str, f64)| unit.eq_ignore_ascii_case(name.as_bytes());
    UNITS.iter().find(is_it).map(|(_, meters)| radius * meters)
}

fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

impl<'a> QueryReader<'a> {
    fn error(&self) -> String {
        let at = self.at.min(self.text.len());
        let near = String::from_utf8_lossy(&self.text[at..self.text.len().min(at + 20)]);
        format!("ERR Syntax error at offset {at} near {near}")
    }

    fn count_terms(&mut self, count: usize) -> Result<(), String> {
        self.term_count += count;
        if self.term_count > TERMS_MAX {
            return Err(format!("ERR The query has more than {TERMS_MAX} terms"));
        }
        Ok(())
    }

    fn count_bytes(&mut self, count: usize) -> Result<(), String> {
        self.byte_count += count;
        if self.byte_count > BYTES_MAX {
            return Err(format!(
                "ERR The query has more than {BYTES_MAX} bytes with its parameters"
            ));
        }
        Ok(())
    }

    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    fn skip(&mut self) {
        while self.peek().is_some_and(|byte| byte.is_ascii_whitespace() || byte < b' ') {
            self.at += 1;
        }
    }

    /// Consumes this token, ignoring case, if it comes next.
    fn takes(&mut self, word: &str) -> bool {
        self.skip();
        let next = self.text.get(self.at..self.at + word.len());
        let is_next = next.is_some_and(|next| next.eq_ignore_ascii_case(word.as_bytes()));
        self.at += if is_next { word.len() } else { 0 };
        is_next
    }

    fn expect(&mut self, word: &str) -> Result<(), String> {
        if self.takes(word) { Ok(()) } else { Err(self.error()) }
    }

    fn union(&mut self) -> Result<Clause, String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err("ERR The query is nested too deeply".to_owned());
        }
        let mut clauses = vec![self.all()?];
        while self.takes("|") {
            let (terms_before, clause) = (self.term_count, self.all()?);
            // An empty alternative is a clause, too.
            self.count_terms(usize::from(self.term_count == terms_before))?;
            clauses.push(clause);
        }
        self.depth -= 1;
        Ok(Clause::any(clauses))
    }

    fn all(&mut self) -> Result<Clause, String> {
        let mut clauses = Vec::new();
        loop {
            self.skip();
            let is_end = self.text[self.at..].starts_with(b"=>");
            match self.peek() {
                None | Some(b')' | b'|' | b'}' | b']') => return Ok(Clause::all(clauses)),
                _ if is_end => return Ok(Clause::all(clauses)),
                _ => clauses.extend(self.part()?),
            }
        }
    }

    /// Parses a clause with its sign and attributes. `None` for a stop word or an ignored
    /// character.
    fn part(&mut self) -> Result<Option<Clause>, String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err("ERR The query is nested too deeply".to_owned());
        }
        let mut clause = match self.peek() {
            Some(sign @ (b'-' | b'~')) => {
                self.at += 1;
                self.skip();
                self.count_terms(1)?;
                let part = if self.peek().is_some() { self.part()? } else { None };
                part.map(Box::new).map(|clause| match sign {
                    b'-' => Criterion::Not(clause).into(),
                    _ => Criterion::Optional(clause).into(),
                })
            }
            _ => self.plain()?,
        };
        let begin = self.at;
        if self.takes("=>") {
            if self.takes("{") {
                self.attributes(|name, value| match &mut clause {
                    Some(clause) => clause.apply(name, value),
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
        mut apply: impl FnMut(&str, &[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        while !self.takes("}") {
            self.expect("$")?;
            let name = String::from_utf8_lossy(&self.name()?).to_lowercase();
            self.expect(":")?;
            let value = self.value(b";}")?;
            apply(&name, &value)?;
            self.takes(";");
        }
        Ok(())
    }

    /// Parses a parameter, or a value up to whitespace or one of these characters.
    fn value(&mut self, ends: &[u8]) -> Result<Vec<u8>, String> {
        self.skip();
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
    fn parameter(&mut self) -> Result<&'a [u8], String> {
        let name = self.name()?;
        let found = self.parameters.get(&name[..]).copied();
        let value =
            found.ok_or_else(|| format!("ERR No such parameter `{}`", name.escape_ascii()))?;
        self.count_bytes(value.len())?;
        Ok(value)
    }

    /// Parses a name of letters and `\`-escaped characters.
    fn name(&mut self) -> Result<Vec<u8>, String> {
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

    fn plain(&mut self) -> Result<Option<Clause>, String> {
        self.count_terms(1)?;
        for word in ["ismissing(", "isempty("] {
            if self.takes(word) {
                self.expect("@")?;
                let attribute = self.attribute()?;
                self.expect(")")?;
                return self.absent(attribute, word == "ismissing(").map(Some);
            }
        }
        match self.peek() {
            Some(b'(') => {
                self.at += 1;
                let clause = self.union()?;
                self.expect(")")?;
                // A group of only stop words is not a condition.
                Ok(Some(clause).filter(|clause| !matches!(clause.criterion, Criterion::Nothing)))
            }
            Some(b'"') => self.phrase(),
            Some(b'\'') if self.is_at_quotes() => self.quoted_words(),
            Some(b'@') => self.field().map(Some),
            Some(b'%') => self.fuzzy().map(Some),
            Some(b'*') => self.star().map(Some),
            Some(b'$') => {
                self.at += 1;
                let text = String::from_utf8_lossy(self.parameter()?).into_owned();
                let is_prefix = self.peek() == Some(b'*');
                self.at += usize::from(is_prefix);
                let pattern = |word| match is_prefix {
                    true => Pattern::Prefix(word),
                    false => Pattern::Word(String::from_utf8_lossy(&word).into_owned()),
                };
                let words = words_of(&text).into_iter().map(String::into_bytes);
                self.count_terms(words.len())?;
                let words = words.filter_map(|word| self.word(pattern(word)));
                Ok(Some(Clause::all(words.collect())))
            }
            Some(b'w') if self.text.get(self.at + 1) == Some(&b'\'') => {
                let pattern = folded(&self.glob()?);
                Ok(self.word(Pattern::Glob(pattern)))
            }
            Some(byte) if is_letter(byte) || byte == b'\\' => {
                let word = folded(&self.name()?);
                if self.peek() == Some(b'*') {
                    self.at += 1;
                    return Ok(self.word(Pattern::Prefix(word)));
                }
                Ok(self.word(Pattern::Word(String::from_utf8_lossy(&word).into_owned())))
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
        let (before, behind) = (&self.text[..self.at], &self.text[self.at + 1..]);
        !before.last().is_some_and(|byte| is_letter(*byte)) && behind.contains(&b'\'')
    }

    /// Parses terms in single quotes, which group like parentheses.
    fn quoted_words(&mut self) -> Result<Option<Clause>, String> {
        self.at += 1;
        if self.peek() == Some(b'\'') {
            self.at += 1;
            return self.empty().map(Some);
        }
        let mut clauses = Vec::new();
        while !self.takes("'") {
            clauses.extend(self.plain()?);
        }
        Ok(Some(clauses).filter(|clauses| !clauses.is_empty()).map(Clause::all))
    }

    /// The clause for a term. `None` for a stop word.
    fn word(&self, pattern: Pattern) -> Option<Clause> {
        let pattern = match pattern {
            Pattern::Word(word) => {
                if !self.terms.keeps_stop_words && self.terms.definition.is_stop_word(&word) {
                    return None;
                }
                match self.terms.is_verbatim {
                    true => Pattern::Exact(word.into_bytes()),
                    false => Pattern::Word(word),
                }
            }
            pattern => pattern,
        };
        Some(Criterion::Word { pattern, within: self.within.clone() }.into())
    }

    fn phrase(&mut self) -> Result<Option<Clause>, String> {
        let text = self.quoted(b'"')?;
        if text.is_empty() {
            return self.empty().map(Some);
        }
        let mut words = words_of(&String::from_utf8_lossy(&text));
        self.count_terms(words.len())?;
        words.retain(|word| !self.terms.definition.is_stop_word(word));
        Ok(match words.len() {
            0 => None,
            1 => {
                let pattern = Pattern::Exact(words.remove(0).into_bytes());
                Some(Criterion::Word { pattern, within: self.within.clone() }.into())
            }
            _ => Some(Criterion::Phrase { words, within: self.within.clone() }.into()),
        })
    }

    /// The clause that matches empty texts.
    fn empty(&self) -> Result<Clause, String> {
        let attributes = &self.terms.definition.attributes;
        let names = self.within.as_deref().unwrap_or_default();
        if names.iter().any(|at| !attributes[*at].indexes_empty) {
            return Err(format!(
                "{}: Use `INDEXEMPTY` in field creation in order to index and query for empty \
                 strings",
                self.error()
            ));
        }
        let pattern = Pattern::Exact(Vec::new());
        Ok(Criterion::Word { pattern, within: self.within.clone() }.into())
    }

    /// Parses the text between two quotes, keeping its backslashes.
    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, String> {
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

    fn glob(&mut self) -> Result<Vec<u8>, String> {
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

    fn fuzzy(&mut self) -> Result<Clause, String> {
        let mut distance = 0;
        while self.peek() == Some(b'%') {
            self.at += 1;
            distance += 1;
        }
        let word = match self.peek() {
            Some(b'$') => {
                self.at += 1;
                folded(self.parameter()?)
            }
            _ => folded(&self.name()?),
        };
        for _ in 0..distance {
            self.expect("%")?;
        }
        if distance > 3 {
            return Err(self.error());
        }
        let pattern = Pattern::Fuzzy(String::from_utf8_lossy(&word).into_owned(), distance);
        Ok(Criterion::Word { pattern, within: self.within.clone() }.into())
    }

    /// `*`, `*suffix` or `*infix*`.
    fn star(&mut self) -> Result<Clause, String> {
        self.at += 1;
        let word = match self.peek() {
            Some(b'$') => {
                self.at += 1;
                folded(self.parameter()?)
            }
            Some(byte) if is_letter(byte) || byte == b'\\' => folded(&self.name()?),
            _ => return Ok(Criterion::All.into()),
        };
        let is_infix = self.peek() == Some(b'*');
        self.at += usize::from(is_infix);
        let pattern = if is_infix { Pattern::Infix(word) } else { Pattern::Suffix(word) };
        Ok(Criterion::Word { pattern, within: self.within.clone() }.into())
    }

    /// The attribute whose name comes next.
    fn attribute(&mut self) -> Result<usize, String> {
        let at = self.at;
        let name = self.name()?;
        let found = self.terms.definition.attribute(&name);
        found
            .ok_or_else(|| format!("ERR Unknown field at offset {at} near {}", name.escape_ascii()))
    }

    fn absent(&self, attribute: usize, is_missing: bool) -> Result<Clause, String> {
        let known = &self.terms.definition.attributes[attribute];
        let name = known.name.escape_ascii();
        if is_missing && known.indexes_missing {
            return Ok(Criterion::Missing { attribute }.into());
        }
        let pattern = Pattern::Exact(Vec::new());
        if !is_missing && known.indexes_empty {
            return Ok(match is_text(known) {
                true => Criterion::Word { pattern, within: Some([attribute].into()) },
                false => Criterion::Tags { attribute, patterns: vec![pattern] },
            }
            .into());
        }
        let (word, option) =
            if is_missing { ("ismissing", "INDEXMISSING") } else { ("isempty", "INDEXEMPTY") };
        Err(format!("ERR '{word}' requires field '{name}' to be defined with '{option}'"))
    }

    /// Parses a clause that starts with `@`.
    fn field(&mut self) -> Result<Clause, String> {
        self.at += 1;
        let begin = self.at;
        let first = self.attribute()?;
        for (sign, without, is_low) in
            [(">=", false, true), ("<=", false, false), (">", true, true), ("<", true, false)]
        {
            if self.takes(sign) {
                let number = self.number(b")|")?.0;
                let ends = match is_low {
                    true => [number, f64::INFINITY],
                    false => [f64::NEG_INFINITY, number],
                };
                return self.range(first, ends, [without && is_low, without && !is_low]);
            }
        }
        for (sign, is_not) in [("==", false), ("!=", true)] {
            if self.takes(sign) {
                let number = self.number(b")|")?.0;
                let range = self.range(first, [number; 2], [false; 2])?;
                return Ok(match is_not {
                    true => Criterion::Not(Box::new(range)).into(),
                    false => range,
                });
            }
        }
        let mut names = vec![first];
        while self.takes("|") {
            self.takes("@");
            names.push(self.attribute()?);
        }
        self.expect(":")?;
        self.skip();
        let attribute = &self.terms.definition.attributes[first];
        match (self.peek(), &attribute.kind) {
            (Some(b'{'), AttributeKind::Tag { .. }) => self.tags(first),
            (Some(b'['), kind) if !is_text(attribute) => self.brackets(first, kind),
            (Some(b'{' | b'['), _) | (None, _) => Err(self.error()),
            _ => {
                let is_word = |at: &usize| is_text(&self.terms.definition.attributes[*at]);
                if !names.iter().all(is_word) {
                    self.at = begin;
                    return Err(format!("{}: expected a TEXT field", self.error()));
                }
                let outer = self.within.replace(names.into());
                let clause = self.part();
                self.within = outer;
                Ok(clause?.unwrap_or_else(|| Criterion::Nothing.into()))
            }
        }
    }

    fn range(
        &self,
        attribute: usize,
        ends: [f64; 2],
        without: [bool; 2],
    ) -> Result<Clause, String> {
        match self.terms.definition.attributes[attribute].kind {
            AttributeKind::Numeric => Ok(Criterion::Range { attribute, ends, without }.into()),
            _ => Err(format!("{}: expected a NUMERIC field", self.error())),
        }
    }

    /// Parses a bound, and whether it is exclusive: `5`, `(5`, `-inf`, `$number`.
    fn number(&mut self, ends: &[u8]) -> Result<(f64, bool), String> {
        let is_without = self.takes("(");
        let is_minus = self.text[self.at..].starts_with(b"-$");
        self.at += usize::from(is_minus);
        let begin = self.at;
        let text = self.value(ends)?;
        let Some(number) = parse_f64(&text) else {
            self.at = begin;
            return Err(format!("{}: expected a number", self.error()));
        };
        Ok((if is_minus { -number } else { number }, is_without))
    }

    /// `[1 (5]`, `[13.4 52.5 5 km]` or `[VECTOR_RANGE 0.2 $vector]`.
    fn brackets(&mut self, attribute: usize, kind: &AttributeKind) -> Result<Clause, String> {
        const ENDS: &[u8] = b"],";
        self.expect("[")?;
        let clause = match kind {
            AttributeKind::Numeric => {
                let (low, without_low) = self.number(ENDS)?;
                self.takes(",");
                self.skip();
                let (high, without_high) = match self.peek() {
                    Some(b']') => (low, without_low),
                    _ => self.number(ENDS)?,
                };
                self.range(attribute, [low, high], [without_low, without_high])?
            }
            AttributeKind::Geo => {
                let mut numbers = [0.0; 3];
                for number in &mut numbers {
                    *number = self.number(ENDS)?.0;
                    self.takes(",");
                }
                let unit = self.value(ENDS)?;
                let radius_m = meters(numbers[2], &unit).ok_or_else(|| {
                    format!("ERR Invalid GeoFilter unit: {}", unit.escape_ascii())
                })?;
                let middle = [numbers[0], numbers[1]];
                Criterion::Place { attribute, middle, radius_m }.into()
            }
            AttributeKind::GeoShape { is_flat } => self.shape(attribute, *is_flat)?,
            AttributeKind::Vector(_) => {
                self.expect("VECTOR_RANGE")?;
                let radius = self.number(ENDS)?.0;
                if radius < 0.0 {
                    return Err("ERR Invalid radius: it must not be negative".to_owned());
                }
                let vector = self.vector(attribute)?;
                Criterion::Near { attribute, radius, vector, name: None }.into()
            }
            _ => return Err(self.error()),
        };
        self.expect("]")?;
        Ok(clause)
    }

    /// `WITHIN $shape`
    fn shape(&mut self, attribute: usize, is_flat: bool) -> Result<Clause, String> {
        let begin = self.at;
        let Some(relation) = Relation::named(&self.value(b"]")?) else {
            self.at = begin;
            return Err(format!(
                "{}: expected WITHIN, CONTAINS, INTERSECTS or DISJOINT",
                self.error()
            ));
        };
        self.expect("$")?;
        let text = self.parameter()?;
        let shape = GeoShape::read(text, is_flat)
            .ok_or_else(|| format!("ERR Error parsing shape: {}", text.escape_ascii()))?;
        Ok(Criterion::Shape { attribute, relation, shape: Arc::new(shape) }.into())
    }

    /// Parses a vector parameter.
    fn vector(&mut self, attribute: usize) -> Result<Vector, String> {
        self.expect("$")?;
        let bytes = self.parameter()?;
        let Attribute { kind, name, .. } = &self.terms.definition.attributes[attribute];
        let AttributeKind::Vector(form) = kind else {
            return Err(format!("ERR Expected a VECTOR field: {}", name.escape_ascii()));
        };
        form.read(bytes).ok_or_else(|| {
            format!(
                "ERR Error parsing vector similarity query: query vector blob size ({}) does not \
                 match index's expected size ({}).",
                bytes.len(),
                form.dimensions * form.kind.bytes()
            )
        })
    }

    /// `{one | two words | pre*}`
    fn tags(&mut self, attribute: usize) -> Result<Clause, String> {
        self.at += 1;
        let kind = &self.terms.definition.attributes[attribute].kind;
        let is_exact = matches!(kind, AttributeKind::Tag { is_case_sensitive: true, .. });
        let fold = |text: &[u8]| if is_exact { text.to_vec() } else { folded(text) };
        let mut patterns = Vec::new();
        loop {
            self.skip();
            self.count_terms(1)?;
            if self.text[self.at..].starts_with(b"w'") {
                patterns.push(Pattern::Glob(fold(&self.glob()?)));
                self.skip();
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
        Ok(Criterion::Tags { attribute, patterns }.into())
    }

    fn tag(&mut self, fold: &dyn Fn(&[u8]) -> Vec<u8>) -> Result<Pattern, String> {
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
            [false, false] => Pattern::Exact(tag),
            [false, true] => Pattern::Prefix(tag),
            [true, false] => Pattern::Suffix(tag),
            [true, true] => Pattern::Infix(tag),
        })
    }

    /// `[KNN 10 @picture $vector EF_RUNTIME 20 AS distance]`
    fn nearest(&mut self) -> Result<Nearest, String> {
        self.expect("[")?;
        self.expect("KNN")?;
        let count = self.number(b"@")?.0;
        if !(1.0..=1e9).contains(&count) || count.fract() != 0.0 {
            return Err("ERR Invalid K: it must be a positive integer".to_owned());
        }
        self.expect("@")?;
        let attribute = self.attribute()?;
        self.skip();
        let vector = self.vector(attribute)?;
        let field = &self.terms.definition.attributes[attribute].name;
        let name = [b"__", &field[..], b"_score"].concat();
        let count = count as usize;
        let mut nearest = Nearest { count, attribute, vector, name, effort: None, is_exact: false };
        while !self.takes("]") {
            let option = self.value(b"]")?;
            nearest.apply(&option, &self.value(b"]")?)?;
        }
        if self.takes("=>") {
            self.expect("{")?;
            self.attributes(|attribute, value| nearest.apply(attribute.as_bytes(), value))?;
        }
        Ok(nearest)
    }
}

/// Applies the request's `SLOP` and `INORDER` to the top-level intersection.
pub(super) fn draw_near(question: &mut Question, near: Nearness) {
    if let Criterion::And(_, nearness) = &mut question.clause.criterion {
        nearness.slop = nearness.slop.or(near.slop);
        nearness.in_order |= near.in_order;
    }
}

#[cfg(test)]
mod tests;
