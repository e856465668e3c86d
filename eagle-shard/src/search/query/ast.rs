//! The syntax tree of a search query.
//!
//! ```text
//!  @title:(sea eagle) -@sold:{yes} => [KNN 10 @picture $vector]
//!  └─ And(Term, Term, Not(Tags)) ─┘    └─ KnnClause
//! ```

use std::{collections::BTreeSet, sync::Arc};

use super::fuzzy::SharedAutomaton;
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
    pub(super) automaton: SharedAutomaton,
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
    /// The vector's parameter and the tuning options, as they were written.
    pub(super) parameter: String,
    pub(super) options: Vec<[Vec<u8>; 2]>,
}

impl KnnClause {
    /// Sets an option, such as `EF_RUNTIME`, or a query attribute, such as `$yield_distance_as`.
    pub(crate) fn set_option(&mut self, option: &[u8], value: &[u8]) -> Result<(), QueryError> {
        let invalid =
            || QueryError::InvalidKnnOption { option: option.to_vec(), value: value.to_vec() };
        let count = || {
            let count = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
            count.filter(|count: &usize| *count > 0).ok_or_else(invalid)
        };
        let is_value = |word: &str| value.eq_ignore_ascii_case(word.as_bytes());
        let is_ratio =
            eagle_resp::parse_f64(value).is_some_and(|ratio| ratio > 0.0 && ratio <= 1.0);
        match option.to_ascii_lowercase().as_slice() {
            b"as" | b"yield_distance_as" => {
                self.distance_name = value.to_vec();
                return Ok(());
            }
            b"ef_runtime" | b"search_window_size" => self.ef_runtime = Some(count()?),
            b"hybrid_policy" if is_value("ADHOC_BF") => self.is_exact = true,
            b"hybrid_policy" if is_value("BATCHES") => self.is_exact = false,
            // These allow Redis to do less work for an approximate result. A search without such
            // shortcuts satisfies any value.
            b"batch_size" | b"search_buffer_capacity" => _ = count()?,
            b"shard_k_ratio" if is_ratio => {}
            b"use_search_history" if ["ON", "OFF", "AUTO"].into_iter().any(is_value) => {}
            b"hybrid_policy" | b"shard_k_ratio" | b"use_search_history" => return Err(invalid()),
            _ => return Err(QueryError::UnknownVectorOption { option: option.to_vec() }),
        }
        if self.options.iter().any(|[known, _]| known.eq_ignore_ascii_case(option)) {
            return Err(QueryError::DuplicateVectorOption { option: option.to_vec() });
        }
        self.options.push([option.to_vec(), value.to_vec()]);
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
    /// Whether a term also matches by its phonetic code. `$phonetic: false` clears it.
    pub(crate) is_phonetic: bool,
    /// For a vector range: the share of the radius by which the graph search goes beyond it.
    pub(super) epsilon: f32,
    pub(super) notation: ClauseNotation,
}

/// How a clause was written, as far as `FT.EXPLAIN` shows it.
#[derive(Clone, Debug)]
pub(super) enum ClauseNotation {
    Plain,
    Quoted,
    /// A radius with its unit, or the parameter of a vector.
    Detail(Box<str>),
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
        Self { kind, weight: 1.0, is_phonetic: true, epsilon: 0.0, notation: ClauseNotation::Plain }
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

    /// Sets a query attribute of a clause, such as `$weight`. It is unrelated to those of the
    /// schema.
    pub(crate) fn set_attribute(&mut self, name: &str, value: &[u8]) -> Result<(), QueryError> {
        let invalid =
            || QueryError::InvalidAttributeValue { name: name.to_owned(), value: value.to_vec() };
        let number = || eagle_resp::parse_f64(value);
        let proximity = match &mut self.kind {
            ClauseKind::And(_, proximity) => Some(proximity),
            _ => None,
        };
        match name {
            "weight" => {
                self.weight = number().filter(|weight| *weight >= 0.0).ok_or_else(invalid)?;
            }
            "slop" => {
                let slop = number().filter(|slop| *slop >= -1.0 && slop.fract() == 0.0);
                let slop = slop.ok_or_else(invalid)?;
                if let Some(proximity) = proximity {
                    proximity.slop = (slop >= 0.0).then_some(slop as u32);
                }
            }
            "inorder" => {
                let in_order = parse_flag(name, value)?;
                if let Some(proximity) = proximity {
                    proximity.in_order = in_order;
                }
            }
            "yield_distance_as" => match &mut self.kind {
                ClauseKind::VectorRange { name: alias, .. } => *alias = Some(value.to_vec()),
                _ => return Err(QueryError::InvalidAttribute { name: name.to_owned() }),
            },
            "epsilon" if matches!(self.kind, ClauseKind::VectorRange { .. }) => {
                let epsilon = number().filter(|epsilon| *epsilon > 0.0).ok_or_else(invalid)?;
                self.epsilon = (epsilon as f32).min(f32::MAX);
            }
            _ => return Err(QueryError::InvalidAttribute { name: name.to_owned() }),
        }
        Ok(())
    }

    /// Applies `$phonetic` to all terms of the clause. Returns the number of clauses visited.
    pub(super) fn set_phonetic(
        &mut self,
        is_phonetic: bool,
        definition: &IndexDefinition,
    ) -> Result<usize, QueryError> {
        self.is_phonetic = is_phonetic;
        let members = match &mut self.kind {
            ClauseKind::Term { scope, .. }
                if (is_phonetic || scope.is_some())
                    && !definition.has_phonetics_in(scope.as_deref()) =>
            {
                return Err(QueryError::NoPhonetics);
            }
            ClauseKind::And(clauses, _) | ClauseKind::Or(clauses) => &mut clauses[..],
            ClauseKind::Not(clause) | ClauseKind::Optional(clause) => {
                std::slice::from_mut(&mut **clause)
            }
            _ => &mut [],
        };
        members
            .iter_mut()
            .try_fold(1, |count, member| Ok(count + member.set_phonetic(is_phonetic, definition)?))
    }

    /// The number of levels of its tree.
    pub(super) fn depth(&self) -> usize {
        1 + match &self.kind {
            ClauseKind::And(clauses, _) | ClauseKind::Or(clauses) => {
                clauses.iter().map(Self::depth).max().unwrap_or(0)
            }
            ClauseKind::Not(clause) | ClauseKind::Optional(clause) => clause.depth(),
            _ => 0,
        }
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
    pub(super) fn new(clause: QueryClause, knn: Option<KnnClause>) -> Self {
        Self { clause, knn, automaton: SharedAutomaton::default() }
    }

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

    /// Fails if a distance would hide an attribute or another distance in the results.
    pub(super) fn check_distance_names(
        &self,
        definition: &IndexDefinition,
    ) -> Result<(), QueryError> {
        let mut seen = BTreeSet::new();
        for name in self.distance_names() {
            if definition.attribute_index(&name).is_some() {
                return Err(QueryError::DistanceNameInSchema { name });
            }
            if let Some(name) = seen.replace(name) {
                return Err(QueryError::DuplicateDistanceName { name });
            }
        }
        Ok(())
    }

    /// A vector range that all results must satisfy: its attribute, the radius to search the
    /// graph with, and its center.
    pub(crate) fn vector_range(&self) -> Option<(usize, f64, &FloatVector)> {
        fn find(clause: &QueryClause) -> Option<(usize, f64, &FloatVector)> {
            match &clause.kind {
                ClauseKind::VectorRange { attribute, radius, vector, .. } => {
                    Some((*attribute, radius * (1.0 + f64::from(clause.epsilon)), vector))
                }
                ClauseKind::And(clauses, _) => clauses.iter().find_map(find),
                _ => None,
            }
        }
        find(&self.clause)
    }

    /// The literal terms of the query, each with its scope.
    pub(crate) fn terms(&self) -> Vec<(String, FieldScope)> {
        let mut found = Vec::new();
        self.clause.visit_all(&mut |clause| match &clause.kind {
            ClauseKind::Term { pattern: TermPattern::Term(term), scope } => {
                found.push((term.clone(), scope.clone()));
            }
            ClauseKind::Term { pattern: TermPattern::Exact(term), scope } => {
                found.push((String::from_utf8_lossy(term).into_owned(), scope.clone()));
            }
            ClauseKind::Phrase { terms, scope } => {
                found.extend(terms.iter().map(|term| (term.clone(), scope.clone())));
            }
            _ => {}
        });
        found
    }
}

/// Parses the value of a boolean attribute.
pub(super) fn parse_flag(name: &str, value: &[u8]) -> Result<bool, QueryError> {
    match value.to_ascii_lowercase().as_slice() {
        b"true" | b"1" => Ok(true),
        b"false" | b"0" => Ok(false),
        _ => {
            Err(QueryError::InvalidAttributeValue { name: name.to_owned(), value: value.to_vec() })
        }
    }
}

/// Whether an attribute is a `TEXT` field.
pub(crate) fn is_text(attribute: &FieldSchema) -> bool {
    matches!(attribute.kind, FieldType::Text { .. })
}
