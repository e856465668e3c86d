//! The parts of a query that name a field: scopes, tags, numeric and geographic ranges, shapes,
//! vector ranges and `KNN`.
//!
//! An *attribute* is an indexed field, identified by its position in the schema. A *scope*
//! (`@a|b:`) restricts the following terms to some text fields. The *dialect* is the syntax version
//! that `DIALECT` selects.

use std::sync::Arc;

use eagle_resp::parse_f64;

use super::{QueryParser, scanner::unescape};
use crate::search::{
    error::{QueryError, SyntaxHint},
    index::geometry::{GeoShape, ShapeRelation},
    query::ast::{
        ClauseKind, ClauseNotation, KnnClause, QueryClause, SearchQuery, TermPattern, is_text,
    },
    schema::{FieldSchema, FieldType},
    text::tokenizer::fold_case,
    vector::distance::FloatVector,
};

/// The radius units, in meters.
const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
/// The characters that end a value within brackets.
const VALUE_ENDS: &[u8] = b"],";
/// The maximum number of neighbors of `KNN`.
const NEIGHBORS_MAX: f64 = 1e9;

/// The clause for the points within a radius of a longitude and latitude.
pub(in crate::search::query) fn geo_radius(
    attribute: usize,
    [longitude, latitude, radius]: [f64; 3],
    unit: &[u8],
) -> Result<QueryClause, QueryError> {
    let known = UNITS.iter().find(|(name, _)| unit.eq_ignore_ascii_case(name.as_bytes()));
    let (unit, scale) = known.ok_or_else(|| QueryError::InvalidGeoUnit { unit: unit.to_vec() })?;
    if longitude.abs() > 180.0 || latitude.abs() > 90.0 {
        return Err(QueryError::InvalidGeoFilter { part: "lat/lon" });
    }
    if radius < 0.0 {
        return Err(QueryError::InvalidGeoFilter { part: "radius" });
    }
    let center = [longitude, latitude];
    let kind = ClauseKind::GeoRadius { attribute, center, radius_m: radius * scale };
    let notation = ClauseNotation::Detail(format!("{radius:.6} {unit}").into());
    Ok(QueryClause { notation, ..kind.into() })
}

fn ends_tags(byte: &u8) -> bool {
    *byte == b'}'
}

impl<'a> QueryParser<'a> {
    fn field_schema(&self, attribute: usize) -> &'a FieldSchema {
        &self.ctx.definition.attributes[attribute]
    }

    /// The attribute whose name comes next.
    fn attribute(&mut self) -> Result<usize, QueryError> {
        let at = self.at;
        let name = self.name()?;
        let found = self.ctx.definition.attribute_index(&name);
        found.ok_or(QueryError::UnknownField { offset: at, field: name })
    }

    /// Parses `ismissing(@field)` or `isempty(@field)`.
    pub(super) fn absence_clause(&mut self) -> Result<QueryClause, QueryError> {
        self.require_newer_operands()?;
        let is_missing = self.name()?.eq_ignore_ascii_case(b"ismissing");
        self.expect("(")?;
        self.expect("@")?;
        let attribute = self.attribute()?;
        self.expect(")")?;
        let known = self.field_schema(attribute);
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

    /// Parses a filter that starts with `@`. `None` if it is the scope of the terms that follow.
    pub(super) fn field(&mut self) -> Result<Option<QueryClause>, QueryError> {
        self.at += 1;
        let begin = self.at;
        let first = self.attribute()?;
        if let Some(comparison) = self.comparison(first)? {
            return Ok(Some(comparison));
        }
        let mut attributes = vec![first];
        while self.accept("|") {
            self.accept("@");
            self.skip_space();
            let next = self.attribute()?;
            attributes.extend((!attributes.contains(&next)).then_some(next));
        }
        self.expect(":")?;
        self.skip_space();
        let schema = self.field_schema(first);
        match (self.peek(), &schema.kind, attributes.len()) {
            (Some(b'{'), FieldType::Tag { .. }, 1) => self.tags(first).map(Some),
            (Some(b'['), _, 1) if !is_text(schema) => self.brackets(first).map(Some),
            (Some(b'{' | b'[') | None, ..) => Err(self.error()),
            _ if attributes.iter().all(|at| is_text(self.field_schema(*at))) => {
                self.enter_scope(attributes).map(|()| None)
            }
            _ => {
                self.at = begin;
                Err(self.syntax_error(Some(SyntaxHint::TextField)))
            }
        }
    }

    /// Parses a numeric comparison such as `>= 5`, if one comes next.
    fn comparison(&mut self, attribute: usize) -> Result<Option<QueryClause>, QueryError> {
        let signs = [">=", "<=", "==", "!=", ">", "<"];
        let Some(sign) = signs.into_iter().find(|sign| self.accept(sign)) else { return Ok(None) };
        self.require_newer_operands()?;
        let number = self.number(b")|=")?;
        let (bounds, exclusive) = match sign {
            ">=" | ">" => ([number, f64::INFINITY], [sign == ">", false]),
            "<=" | "<" => ([f64::NEG_INFINITY, number], [false, sign == "<"]),
            _ => ([number; 2], [false; 2]),
        };
        if self.field_schema(attribute).kind != FieldType::Numeric {
            return Err(self.syntax_error(Some(SyntaxHint::NumericField)));
        }
        let range = QueryClause::from(ClauseKind::Range { attribute, bounds, exclusive });
        Ok(Some(if sign == "!=" { ClauseKind::Not(Box::new(range)).into() } else { range }))
    }

    /// Parses a bound, and whether it is exclusive: `5`, `(5`, `-inf`, `$number`.
    fn bound(&mut self, ends: &[u8]) -> Result<(f64, bool), QueryError> {
        let is_exclusive = self.accept("(");
        let is_minus = self.is_at("-$");
        self.at += usize::from(is_minus || self.is_at("+$"));
        let begin = self.at;
        let text = self.value(ends)?;
        // The value of a parameter may have the parenthesis, too.
        let digits = text.strip_prefix(b"(").filter(|_| !is_exclusive);
        let Some(number) = parse_f64(digits.unwrap_or(&text)) else {
            self.at = begin;
            return Err(self.syntax_error(Some(SyntaxHint::Number)));
        };
        Ok((if is_minus { -number } else { number }, is_exclusive || digits.is_some()))
    }

    fn number(&mut self, ends: &[u8]) -> Result<f64, QueryError> {
        let begin = self.at;
        let (number, is_exclusive) = self.bound(ends)?;
        if is_exclusive {
            self.at = begin;
            return Err(self.syntax_error(Some(SyntaxHint::Number)));
        }
        Ok(number)
    }

    /// Parses `[1 (5]`, `[13.4 52.5 5 km]`, `[WITHIN $shape]` or `[VECTOR_RANGE 0.2 $vector]`.
    fn brackets(&mut self, attribute: usize) -> Result<QueryClause, QueryError> {
        self.expect("[")?;
        let clause = match self.field_schema(attribute).kind {
            FieldType::Numeric => self.numeric_range(attribute)?,
            FieldType::Geo => {
                let mut numbers = [0.0; 3];
                for number in &mut numbers {
                    *number = self.number(VALUE_ENDS)?;
                    self.accept(",");
                }
                geo_radius(attribute, numbers, &self.value(VALUE_ENDS)?)?
            }
            FieldType::GeoShape { is_flat } => self.shape(attribute, is_flat)?,
            FieldType::Vector(_) => {
                self.require_newer_operands()?;
                self.expect("VECTOR_RANGE")?;
                let radius = self.number(VALUE_ENDS)?;
                if radius < 0.0 {
                    return Err(QueryError::NegativeRadius);
                }
                let (vector, parameter) = self.vector(attribute)?;
                let kind = ClauseKind::VectorRange { attribute, radius, vector, name: None };
                let epsilon = self.field_schema(attribute).range_epsilon;
                QueryClause {
                    epsilon,
                    notation: ClauseNotation::Detail(parameter.into()),
                    ..kind.into()
                }
            }
            _ => return Err(self.error()),
        };
        self.expect("]")?;
        Ok(clause)
    }

    fn numeric_range(&mut self, attribute: usize) -> Result<QueryClause, QueryError> {
        let low = self.bound(VALUE_ENDS)?;
        self.accept(",");
        self.skip_space();
        let high = if self.peek() == Some(b']') && !low.1 {
            self.require_newer_operands()?;
            low
        } else {
            self.bound(VALUE_ENDS)?
        };
        let (bounds, exclusive) = ([low.0, high.0], [low.1, high.1]);
        Ok(ClauseKind::Range { attribute, bounds, exclusive }.into())
    }

    /// Parses `WITHIN $shape`.
    fn shape(&mut self, attribute: usize, is_flat: bool) -> Result<QueryClause, QueryError> {
        self.require_newer_operands()?;
        let begin = self.at;
        let Some(relation) = ShapeRelation::from_name(&self.value(b"]")?) else {
            self.at = begin;
            return Err(self.syntax_error(Some(SyntaxHint::ShapeRelation)));
        };
        let text = self.parameter()?;
        let shape = GeoShape::parse(text, is_flat)
            .ok_or_else(|| QueryError::InvalidShape { text: text.to_vec() })?;
        Ok(ClauseKind::Shape { attribute, relation, shape: Arc::new(shape) }.into())
    }

    /// Parses a vector parameter. Returns the vector, and the parameter as it was written.
    fn vector(&mut self, attribute: usize) -> Result<(FloatVector, String), QueryError> {
        self.skip_space();
        let begin = self.at;
        let bytes = self.parameter()?;
        let FieldSchema { kind, name, .. } = self.field_schema(attribute);
        let FieldType::Vector(params) = kind else {
            return Err(QueryError::NotAVectorField { field: name.clone() });
        };
        let vector = params.decode(bytes).ok_or_else(|| QueryError::WrongVectorSize {
            actual: bytes.len(),
            expected: params.dimensions * params.element_type.bytes(),
        })?;
        Ok((vector, String::from_utf8_lossy(&self.text[begin..self.at]).into_owned()))
    }

    /// Parses `{one | two words | pre*}`.
    fn tags(&mut self, attribute: usize) -> Result<QueryClause, QueryError> {
        self.at += 1;
        let schema = self.field_schema(attribute);
        let is_exact = matches!(schema.kind, FieldType::Tag { is_case_sensitive: true, .. });
        let fold = |text: &[u8]| if is_exact { text.to_vec() } else { fold_case(text) };
        let mut patterns = Vec::new();
        loop {
            self.skip_space();
            self.count_terms(1)?;
            let pattern = match self.is_at_glob(ends_tags) {
                true => TermPattern::Glob(fold(self.glob()?)),
                false => self.tag(&fold)?,
            };
            if pattern == TermPattern::Exact(Vec::new()) && !schema.indexes_empty {
                return Err(self.syntax_error(Some(SyntaxHint::IndexEmpty)));
            }
            patterns.extend((!self.is_too_short(&pattern)).then_some(pattern));
            if !self.accept("|") {
                break;
            }
        }
        self.expect("}")?;
        Ok(match patterns.is_empty() {
            true => ClauseKind::Nothing.into(),
            false => ClauseKind::Tags { attribute, patterns }.into(),
        })
    }

    /// Whether single quotes enclose the whole tag that comes next.
    fn is_at_quoted_tag(&self) -> bool {
        let is_tag_end = |quote: usize| {
            matches!(self.text[quote + 1..].trim_ascii_start().first(), Some(b'|' | b'}' | b'*'))
        };
        self.peek() == Some(b'\'')
            && self.closes_in_operand(self.at, ends_tags)
            && self.closing_quote().is_some_and(is_tag_end)
    }

    fn tag(&mut self, fold: &dyn Fn(&[u8]) -> Vec<u8>) -> Result<TermPattern, QueryError> {
        // Trailing whitespace is dropped, unless it is escaped.
        let (mut tag, mut kept, mut stars) = (Vec::new(), 0, [false; 2]);
        while let Some(byte) = self.peek().filter(|byte| !b"|}".contains(byte)) {
            if stars[1] && !byte.is_ascii_whitespace() {
                return Err(self.error());
            }
            match byte {
                b'*' => {
                    stars[usize::from(!tag.is_empty())] = true;
                    self.at += 1;
                    continue;
                }
                b'$' if tag.is_empty() => tag.extend_from_slice(self.parameter()?),
                b'"' => {
                    self.require_newer_operands()?;
                    tag.extend(unescape(self.quoted()?));
                }
                _ if tag.is_empty() && self.is_at_quoted_tag() => {
                    tag.extend(unescape(self.quoted()?));
                }
                b'\\' if self.at + 1 < self.text.len() => {
                    tag.push(self.text[self.at + 1]);
                    self.at += 2;
                }
                _ => {
                    tag.push(byte);
                    self.at += 1;
                }
            }
            kept = if byte.is_ascii_whitespace() { kept } else { tag.len() };
        }
        tag.truncate(kept);
        let tag = fold(&tag);
        Ok(match stars {
            [false, false] => TermPattern::Exact(tag),
            // It would match every tag, and object mappers do not escape the stars in a value.
            _ if tag.is_empty() => return Err(self.error()),
            [false, true] => TermPattern::Prefix(tag),
            [true, false] => TermPattern::Suffix(tag),
            [true, true] => TermPattern::Infix(tag),
        })
    }

    /// Parses `[KNN 10 @picture $vector EF_RUNTIME 20 AS distance]`, which follows its filter.
    pub(super) fn knn(&mut self, mut filter: QueryClause) -> Result<SearchQuery, QueryError> {
        self.require_newer_operands()?;
        self.expect("[")?;
        self.expect("KNN")?;
        let count = self.number(b"@")?;
        if !(0.0..=NEIGHBORS_MAX).contains(&count) || count.fract() != 0.0 {
            return Err(QueryError::InvalidKnnCount);
        }
        self.expect("@")?;
        let attribute = self.attribute()?;
        let (vector, parameter) = self.vector(attribute)?;
        let mut knn = KnnClause {
            count: count as usize,
            attribute,
            vector,
            distance_name: [b"__", &self.field_schema(attribute).name[..], b"_score"].concat(),
            ef_runtime: None,
            is_exact: false,
            parameter,
            options: Vec::new(),
        };
        while !self.accept("]") {
            let option = self.value(b"]")?;
            knn.set_option(&option, &self.value(b"]")?)?;
        }
        // Here `attributes` parses the options in `{$name: value; ...}`.
        if self.accept("=>") {
            self.attributes(|name, value| match name {
                "weight" => filter.set_attribute(name, value),
                _ => knn.set_option(name.as_bytes(), value),
            })?;
        }
        if knn.count == 0 {
            (filter, knn.is_exact) = (ClauseKind::Nothing.into(), true);
        }
        Ok(SearchQuery::new(filter, Some(knn)))
    }
}
