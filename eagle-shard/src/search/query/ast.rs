//! The syntax tree of a search query, and its `FT.EXPLAIN` output.
//!
//! ```text
//!  @title:(sea eagle) -@sold:{yes} => [KNN 10 @picture $vector]
//!  └─ And(Term, Term, Not(Tags)) ─┘    └─ KnnClause
//! ```

use std::sync::Arc;

use crate::search::{
    error::QueryError,
    index::geometry::{GeoShape, ShapeRelation},
    schema::{FieldSchema, FieldType, IndexDefinition},
    vector::distance::FloatVector,
};

/// The attributes (the indexed fields, by position in the schema) that a term is restricted to.
/// `None` means all.
pub(crate) type FieldScope = Option<Arc<[usize]>>;

/// A parsed query.
#[derive(Clone, Debug)]
pub(crate) struct SearchQuery {
    pub(crate) clause: QueryClause,
    pub(crate) knn: Option<KnnClause>,
}

/// A `KNN` clause: selects the matching documents with the nearest vectors.
#[derive(Clone, Debug)]
pub(crate) struct KnnClause {
    pub(crate) count: usize,
    pub(crate) attribute: usize,
    pub(crate) vector: FloatVector,
    /// The name of the distance in the results.
    pub(crate) distance_name: Vec<u8>,
    /// `EF_RUNTIME` of the HNSW search. `None` means the index's default.
    pub(crate) ef_runtime: Option<usize>,
    /// Compare all vectors, even if the index has a graph.
    pub(crate) is_exact: bool,
}

impl KnnClause {
    /// Sets an option, such as `EF_RUNTIME`, or an attribute.
    pub(crate) fn set_option(&mut self, option: &[u8], value: &[u8]) -> Result<(), QueryError> {
        let invalid =
            || QueryError::InvalidKnnOption { option: option.to_vec(), value: value.to_vec() };
        match option.to_ascii_lowercase().as_slice() {
            b"as" | b"yield_distance_as" => self.distance_name = value.to_vec(),
            b"ef_runtime" => {
                let ef_runtime = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
                self.ef_runtime =
                    Some(ef_runtime.filter(|ef_runtime| *ef_runtime > 0).ok_or_else(invalid)?);
            }
            b"hybrid_policy" if value.eq_ignore_ascii_case(b"ADHOC_BF") => self.is_exact = true,
            b"hybrid_policy" if value.eq_ignore_ascii_case(b"BATCHES") => self.is_exact = false,
            b"hybrid_policy" => return Err(invalid()),
            // Other options are tuning hints that do not apply here.
            _ => {}
        }
        Ok(())
    }
}

/// A pattern that selects terms or tags.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TermPattern {
    /// This term, with its stem, phonetic and synonym variants.
    Term(String),
    Exact(Vec<u8>),
    Prefix(Vec<u8>),
    Suffix(Vec<u8>),
    Infix(Vec<u8>),
    /// With `*` and `?`.
    Glob(Vec<u8>),
    /// Within this edit distance.
    Fuzzy(String, usize),
}

/// The proximity constraint on terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TermProximity {
    /// The maximum number of tokens between them.
    pub(crate) slop: Option<u32>,
    pub(crate) in_order: bool,
}

/// A condition on documents, with its weight.
#[derive(Clone, Debug)]
pub(crate) struct QueryClause {
    pub(crate) kind: ClauseKind,
    pub(crate) weight: f64,
}

/// The kinds of clauses.
#[derive(Clone, Debug)]
pub(crate) enum ClauseKind {
    All,
    Nothing,
    Term {
        pattern: TermPattern,
        scope: FieldScope,
    },
    /// Consecutive terms.
    Phrase {
        terms: Vec<String>,
        scope: FieldScope,
    },
    Tags {
        attribute: usize,
        patterns: Vec<TermPattern>,
    },
    /// A numeric range, and whether each bound is exclusive.
    Range {
        attribute: usize,
        bounds: [f64; 2],
        exclusive: [bool; 2],
    },
    GeoRadius {
        attribute: usize,
        center: [f64; 2],
        radius_m: f64,
    },
    /// Shapes that have this relation to a given shape.
    Shape {
        attribute: usize,
        relation: ShapeRelation,
        shape: Arc<GeoShape>,
    },
    Missing {
        attribute: usize,
    },
    /// Vectors within a radius.
    VectorRange {
        attribute: usize,
        radius: f64,
        vector: FloatVector,
        name: Option<Vec<u8>>,
    },
    And(Vec<QueryClause>, TermProximity),
    Or(Vec<QueryClause>),
    Not(Box<QueryClause>),
    /// It only adds to the score.
    Optional(Box<QueryClause>),
}

impl From<ClauseKind> for QueryClause {
    fn from(kind: ClauseKind) -> Self {
        Self { kind, weight: 1.0 }
    }
}

impl QueryClause {
    /// The intersection of the clauses.
    pub(crate) fn all_of(mut clauses: Vec<Self>) -> Self {
        match clauses.len() {
            0 => ClauseKind::Nothing.into(),
            1 => clauses.remove(0),
            _ => ClauseKind::And(clauses, TermProximity::default()).into(),
        }
    }

    /// The union of the clauses.
    pub(crate) fn any_of(mut clauses: Vec<Self>) -> Self {
        match clauses.len() {
            1 => clauses.remove(0),
            _ => ClauseKind::Or(clauses).into(),
        }
    }

    /// Sets an attribute of a clause, such as `$weight`.
    pub(crate) fn set_attribute(&mut self, name: &str, value: &[u8]) -> Result<(), QueryError> {
        let invalid =
            || QueryError::InvalidAttributeValue { name: name.to_owned(), value: value.to_vec() };
        let number = || eagle_resp::parse_f64(value);
        let flag = || match value.to_ascii_lowercase().as_slice() {
            b"true" | b"1" => Some(true),
            b"false" | b"0" => Some(false),
            _ => None,
        };
        let proximity = match &mut self.kind {
            ClauseKind::And(_, proximity) => Some(proximity),
            _ => None,
        };
        match name {
            "weight" => self.weight = number().ok_or_else(invalid)?,
            "slop" => {
                let slop = number().filter(|slop| *slop >= -1.0).ok_or_else(invalid)?;
                if let Some(proximity) = proximity {
                    proximity.slop = (slop >= 0.0).then_some(slop as u32);
                }
            }
            "inorder" => {
                let in_order = flag().ok_or_else(invalid)?;
                if let Some(proximity) = proximity {
                    proximity.in_order = in_order;
                }
            }
            "yield_distance_as" => match &mut self.kind {
                ClauseKind::VectorRange { name: alias, .. } => *alias = Some(value.to_vec()),
                _ => return Err(QueryError::InvalidAttribute { name: name.to_owned() }),
            },
            // These are tuning hints that do not apply here.
            "phonetic" | "epsilon" | "ef_runtime" | "hybrid_policy" | "batch_size"
            | "shard_k_ratio" => {}
            _ => return Err(QueryError::InvalidAttribute { name: name.to_owned() }),
        }
        Ok(())
    }

    /// Calls `visit` with this clause and those within it.
    pub(crate) fn visit_all<'c>(&'c self, visit: &mut impl FnMut(&'c Self)) {
        visit(self);
        match &self.kind {
            ClauseKind::And(clauses, _) | ClauseKind::Or(clauses) => {
                clauses.iter().for_each(|clause| clause.visit_all(visit));
            }
            ClauseKind::Not(clause) | ClauseKind::Optional(clause) => clause.visit_all(visit),
            _ => {}
        }
    }
}

impl SearchQuery {
    /// The names under which the query yields distances.
    pub(crate) fn distance_names(&self) -> Vec<Vec<u8>> {
        let mut names: Vec<Vec<u8>> =
            self.knn.iter().map(|knn| knn.distance_name.clone()).collect();
        self.clause.visit_all(&mut |clause| {
            if let ClauseKind::VectorRange { name: Some(name), .. } = &clause.kind {
                names.push(name.clone());
            }
        });
        names
    }

    /// A vector range that all results must satisfy: its attribute, radius and center.
    pub(crate) fn vector_range(&self) -> Option<(usize, f64, &FloatVector)> {
        fn find(clause: &QueryClause) -> Option<(usize, f64, &FloatVector)> {
            match &clause.kind {
                ClauseKind::VectorRange { attribute, radius, vector, .. } => {
                    Some((*attribute, *radius, vector))
                }
                ClauseKind::And(clauses, _) => clauses.iter().find_map(find),
                _ => None,
            }
        }
        find(&self.clause)
    }

    /// The literal terms of the query.
    pub(crate) fn terms(&self) -> Vec<String> {
        let mut found: Vec<String> = Vec::new();
        self.clause.visit_all(&mut |clause| match &clause.kind {
            ClauseKind::Term { pattern: TermPattern::Term(term), .. } => found.push(term.clone()),
            ClauseKind::Term { pattern: TermPattern::Exact(term), .. } => {
                found.push(String::from_utf8_lossy(term).into_owned());
            }
            ClauseKind::Phrase { terms, .. } => found.extend(terms.iter().cloned()),
            _ => {}
        });
        found
    }

    /// Whether scores depend on term statistics.
    pub(crate) fn has_terms(&self) -> bool {
        let mut has = false;
        self.clause.visit_all(&mut |clause| {
            has |= matches!(clause.kind, ClauseKind::Term { .. } | ClauseKind::Phrase { .. });
        });
        has
    }

    /// The tree as `FT.EXPLAIN` shows it.
    pub(crate) fn explain(&self, definition: &IndexDefinition) -> String {
        let mut text = String::new();
        match &self.knn {
            Some(knn) => {
                let field = name_of(definition, knn.attribute);
                text += &format!("VECTOR {{\n  K={} nearest vectors in @{field}\n", knn.count);
                explain(&self.clause, definition, 1, &mut text);
                text += "}\n";
            }
            None => explain(&self.clause, definition, 0, &mut text),
        }
        text
    }
}

fn name_of(definition: &IndexDefinition, attribute: usize) -> String {
    String::from_utf8_lossy(&definition.attributes[attribute].name).into_owned()
}

fn explain(clause: &QueryClause, definition: &IndexDefinition, depth: usize, text: &mut String) {
    let indent = "  ".repeat(depth);
    let name = |attribute: usize| name_of(definition, attribute);
    let format_scope = |format_scope: &FieldScope| match format_scope.as_deref() {
        Some([]) => "@NULL:".to_owned(),
        Some(names) => {
            format!("@{}:", names.iter().map(|at| name(*at)).collect::<Vec<_>>().join("|"))
        }
        None => String::new(),
    };
    let mut group = |title: &str, clauses: &[QueryClause]| {
        *text += &format!("{indent}{title} {{\n");
        clauses.iter().for_each(|clause| explain(clause, definition, depth + 1, text));
        *text += &format!("{indent}}}\n");
    };
    let line = match &clause.kind {
        ClauseKind::And(clauses, _) => return group("INTERSECT", clauses),
        ClauseKind::Or(clauses) => return group("UNION", clauses),
        ClauseKind::Not(clause) => return group("NOT", std::slice::from_ref(clause)),
        ClauseKind::Optional(clause) => return group("OPTIONAL", std::slice::from_ref(clause)),
        ClauseKind::All => "<WILDCARD>".to_owned(),
        ClauseKind::Nothing => "<empty>".to_owned(),
        ClauseKind::Term { pattern: TermPattern::Term(term), scope: names }
            if definition.has_stems(names.as_deref()) =>
        {
            let scope = format_scope(names);
            let stem = definition.language.stem(term).unwrap_or_else(|| term.clone());
            let lines = format!(
                "{indent}{scope}UNION {{\n{indent}  {scope}{term}\n{indent}  \
                 {scope}+{stem}(expanded)\n"
            );
            *text += &lines;
            if stem != *term {
                *text += &format!("{indent}  {scope}{stem}(expanded)\n");
            }
            "}".to_owned()
        }
        ClauseKind::Term { pattern, scope: names } => {
            format!("{}{}", format_scope(names), format_pattern(pattern))
        }
        ClauseKind::Phrase { terms, scope: names } => {
            format!("{}EXACT {{ {} }}", format_scope(names), terms.join(" "))
        }
        ClauseKind::Tags { attribute, patterns } => {
            let tags: Vec<String> = patterns.iter().map(format_pattern).collect();
            format!("TAG:@{} {{ {} }}", name(*attribute), tags.join(" | "))
        }
        ClauseKind::Range { attribute, bounds: [low, high], exclusive } => {
            let sign = |is_exclusive: bool| if is_exclusive { "<" } else { "<=" };
            let (first, second) = (sign(exclusive[0]), sign(exclusive[1]));
            format!("NUMERIC {{{low:.6} {first} @{} {second} {high:.6}}}", name(*attribute))
        }
        ClauseKind::GeoRadius { attribute, center: [longitude, latitude], radius_m } => {
            let name = name(*attribute);
            format!("GEO {name}:{{{longitude:.6},{latitude:.6} --> {radius_m:.6} m}}")
        }
        ClauseKind::Shape { attribute, relation, .. } => {
            format!("GEOSHAPE{{{} @{}}}", relation.name(), name(*attribute))
        }
        ClauseKind::Missing { attribute } => format!("ISMISSING{{{}}}", name(*attribute)),
        ClauseKind::VectorRange { attribute, radius, .. } => {
            format!("VECTOR {{Vectors within {radius} in @{}}}", name(*attribute))
        }
    };
    *text += &format!("{indent}{line}\n");
}

fn format_pattern(pattern: &TermPattern) -> String {
    let text = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
    match pattern {
        TermPattern::Term(term) => term.clone(),
        TermPattern::Exact(term) => text(term),
        TermPattern::Prefix(term) => format!("PREFIX{{{}*}}", text(term)),
        TermPattern::Suffix(term) => format!("SUFFIX{{*{}}}", text(term)),
        TermPattern::Infix(term) => format!("INFIX{{*{}*}}", text(term)),
        TermPattern::Glob(term) => format!("WILDCARD{{{}}}", text(term)),
        TermPattern::Fuzzy(term, _) => format!("FUZZY{{{term}}}"),
    }
}

/// Whether an attribute is a `TEXT` field.
pub(crate) fn is_text(attribute: &FieldSchema) -> bool {
    matches!(attribute.kind, FieldType::Text { .. })
}
