//! The syntax tree of a search query, and its `FT.EXPLAIN` output.
//!
//! ```text
//!  @title:(sea eagle) -@sold:{yes} => [KNN 10 @picture $vector]
//!  └─ And(Term, Term, Not(Tags)) ─┘    └─ KnnClause
//! ```

use std::sync::Arc;

use crate::search::{
    index::geometry::{GeoShape, Relation},
    schema::{Attribute, AttributeKind, Definition},
    vector::distance::Vector,
};

/// The attributes that a term is restricted to. `None` means all.
pub(crate) type Within = Option<Arc<[usize]>>;

/// A parsed query.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    pub(crate) clause: Clause,
    pub(crate) nearest: Option<Nearest>,
}

/// A `KNN` clause: selects the matching documents with the nearest vectors.
#[derive(Clone, Debug)]
pub(crate) struct Nearest {
    pub(crate) count: usize,
    pub(crate) attribute: usize,
    pub(crate) vector: Vector,
    /// The name of the distance in the results.
    pub(crate) name: Vec<u8>,
    /// `EF_RUNTIME` of the HNSW search. `None` means the index's default.
    pub(crate) effort: Option<usize>,
    /// Compare all vectors, even if the index has a graph.
    pub(crate) is_exact: bool,
}

impl Nearest {
    /// Sets an option, such as `EF_RUNTIME`, or an attribute.
    pub(crate) fn apply(&mut self, option: &[u8], value: &[u8]) -> Result<(), String> {
        let wrong = || {
            let (option, value) = (option.escape_ascii(), value.escape_ascii());
            format!("ERR Invalid value for `{option}`: {value}")
        };
        match option.to_ascii_lowercase().as_slice() {
            b"as" | b"yield_distance_as" => self.name = value.to_vec(),
            b"ef_runtime" => {
                let effort = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
                self.effort = Some(effort.filter(|effort| *effort > 0).ok_or_else(wrong)?);
            }
            b"hybrid_policy" if value.eq_ignore_ascii_case(b"ADHOC_BF") => self.is_exact = true,
            b"hybrid_policy" if value.eq_ignore_ascii_case(b"BATCHES") => self.is_exact = false,
            b"hybrid_policy" => return Err(wrong()),
            // Other options are tuning hints that do not apply here.
            _ => {}
        }
        Ok(())
    }
}

/// A pattern that selects terms or tags.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Pattern {
    /// This term, with its stem, phonetic and synonym variants.
    Word(String),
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
pub(crate) struct Nearness {
    /// The maximum number of tokens between them.
    pub(crate) slop: Option<u32>,
    pub(crate) in_order: bool,
}

/// A condition on documents, with its weight.
#[derive(Clone, Debug)]
pub(crate) struct Clause {
    pub(crate) criterion: Criterion,
    pub(crate) weight: f64,
}

/// The kinds of clauses.
#[derive(Clone, Debug)]
pub(crate) enum Criterion {
    All,
    Nothing,
    Word {
        pattern: Pattern,
        within: Within,
    },
    /// Consecutive terms.
    Phrase {
        words: Vec<String>,
        within: Within,
    },
    Tags {
        attribute: usize,
        patterns: Vec<Pattern>,
    },
    /// A numeric range, and whether each bound is exclusive.
    Range {
        attribute: usize,
        ends: [f64; 2],
        without: [bool; 2],
    },
    Place {
        attribute: usize,
        middle: [f64; 2],
        radius_m: f64,
    },
    /// Shapes that have this relation to a given shape.
    Shape {
        attribute: usize,
        relation: Relation,
        shape: Arc<GeoShape>,
    },
    Missing {
        attribute: usize,
    },
    /// Vectors within a radius.
    Near {
        attribute: usize,
        radius: f64,
        vector: Vector,
        name: Option<Vec<u8>>,
    },
    And(Vec<Clause>, Nearness),
    Or(Vec<Clause>),
    Not(Box<Clause>),
    /// It only adds to the score.
    Optional(Box<Clause>),
}

impl From<Criterion> for Clause {
    fn from(criterion: Criterion) -> Self {
        Self { criterion, weight: 1.0 }
    }
}

impl Clause {
    /// The intersection of the clauses.
    pub(crate) fn all(mut clauses: Vec<Self>) -> Self {
        match clauses.len() {
            0 => Criterion::Nothing.into(),
            1 => clauses.remove(0),
            _ => Criterion::And(clauses, Nearness::default()).into(),
        }
    }

    /// The union of the clauses.
    pub(crate) fn any(mut clauses: Vec<Self>) -> Self {
        match clauses.len() {
            1 => clauses.remove(0),
            _ => Criterion::Or(clauses).into(),
        }
    }

    /// Sets an attribute of a clause, such as `$weight`.
    pub(crate) fn apply(&mut self, name: &str, value: &[u8]) -> Result<(), String> {
        let wrong = || format!("ERR Invalid value for `{name}`: {}", value.escape_ascii());
        let number = || eagle_resp::parse_f64(value);
        let flag = || match value.to_ascii_lowercase().as_slice() {
            b"true" | b"1" => Some(true),
            b"false" | b"0" => Some(false),
            _ => None,
        };
        let nearness = match &mut self.criterion {
            Criterion::And(_, nearness) => Some(nearness),
            _ => None,
        };
        match name {
            "weight" => self.weight = number().ok_or_else(wrong)?,
            "slop" => {
                let slop = number().filter(|slop| *slop >= -1.0).ok_or_else(wrong)?;
                if let Some(nearness) = nearness {
                    nearness.slop = (slop >= 0.0).then_some(slop as u32);
                }
            }
            "inorder" => {
                let in_order = flag().ok_or_else(wrong)?;
                if let Some(nearness) = nearness {
                    nearness.in_order = in_order;
                }
            }
            "yield_distance_as" => match &mut self.criterion {
                Criterion::Near { name, .. } => *name = Some(value.to_vec()),
                _ => return Err("ERR Invalid attribute yield_distance_as".to_owned()),
            },
            // These are tuning hints that do not apply here.
            "phonetic" | "epsilon" | "ef_runtime" | "hybrid_policy" | "batch_size"
            | "shard_k_ratio" => {}
            _ => return Err(format!("ERR Invalid attribute {name}")),
        }
        Ok(())
    }

    /// Calls `look` with this clause and those within it.
    pub(crate) fn each<'c>(&'c self, look: &mut impl FnMut(&'c Self)) {
        look(self);
        match &self.criterion {
            Criterion::And(clauses, _) | Criterion::Or(clauses) => {
                clauses.iter().for_each(|clause| clause.each(look));
            }
            Criterion::Not(clause) | Criterion::Optional(clause) => clause.each(look),
            _ => {}
        }
    }
}

impl Question {
    /// The names under which the query yields distances.
    pub(crate) fn distances(&self) -> Vec<Vec<u8>> {
        let mut names: Vec<Vec<u8>> =
            self.nearest.iter().map(|nearest| nearest.name.clone()).collect();
        self.clause.each(&mut |clause| {
            if let Criterion::Near { name: Some(name), .. } = &clause.criterion {
                names.push(name.clone());
            }
        });
        names
    }

    /// A vector range that all results must satisfy: its attribute, radius and center.
    pub(crate) fn radius(&self) -> Option<(usize, f64, &Vector)> {
        fn find(clause: &Clause) -> Option<(usize, f64, &Vector)> {
            match &clause.criterion {
                Criterion::Near { attribute, radius, vector, .. } => {
                    Some((*attribute, *radius, vector))
                }
                Criterion::And(clauses, _) => clauses.iter().find_map(find),
                _ => None,
            }
        }
        find(&self.clause)
    }

    /// The literal terms of the query.
    pub(crate) fn words(&self) -> Vec<String> {
        let mut found: Vec<String> = Vec::new();
        self.clause.each(&mut |clause| match &clause.criterion {
            Criterion::Word { pattern: Pattern::Word(word), .. } => found.push(word.clone()),
            Criterion::Word { pattern: Pattern::Exact(word), .. } => {
                found.push(String::from_utf8_lossy(word).into_owned());
            }
            Criterion::Phrase { words, .. } => found.extend(words.iter().cloned()),
            _ => {}
        });
        found
    }

    /// Whether scores depend on term statistics.
    pub(crate) fn has_words(&self) -> bool {
        let mut has = false;
        self.clause.each(&mut |clause| {
            has |= matches!(clause.criterion, Criterion::Word { .. } | Criterion::Phrase { .. });
        });
        has
    }

    /// The tree as `FT.EXPLAIN` shows it.
    pub(crate) fn explain(&self, definition: &Definition) -> String {
        let mut text = String::new();
        match &self.nearest {
            Some(nearest) => {
                let field = name_of(definition, nearest.attribute);
                text += &format!("VECTOR {{\n  K={} nearest vectors in @{field}\n", nearest.count);
                explain(&self.clause, definition, 1, &mut text);
                text += "}\n";
            }
            None => explain(&self.clause, definition, 0, &mut text),
        }
        text
    }
}

fn name_of(definition: &Definition, attribute: usize) -> String {
    String::from_utf8_lossy(&definition.attributes[attribute].name).into_owned()
}

fn explain(clause: &Clause, definition: &Definition, depth: usize, text: &mut String) {
    let indent = "  ".repeat(depth);
    let name = |attribute: usize| name_of(definition, attribute);
    let within = |within: &Within| match within.as_deref() {
        Some([]) => "@NULL:".to_owned(),
        Some(names) => {
            format!("@{}:", names.iter().map(|at| name(*at)).collect::<Vec<_>>().join("|"))
        }
        None => String::new(),
    };
    let mut group = |title: &str, clauses: &[Clause]| {
        *text += &format!("{indent}{title} {{\n");
        clauses.iter().for_each(|clause| explain(clause, definition, depth + 1, text));
        *text += &format!("{indent}}}\n");
    };
    let line = match &clause.criterion {
        Criterion::And(clauses, _) => return group("INTERSECT", clauses),
        Criterion::Or(clauses) => return group("UNION", clauses),
        Criterion::Not(clause) => return group("NOT", std::slice::from_ref(clause)),
        Criterion::Optional(clause) => return group("OPTIONAL", std::slice::from_ref(clause)),
        Criterion::All => "<WILDCARD>".to_owned(),
        Criterion::Nothing => "<empty>".to_owned(),
        Criterion::Word { pattern: Pattern::Word(word), within: names }
            if definition.has_stems(names.as_deref()) =>
        {
            let place = within(names);
            let stem = definition.language.stem(word).unwrap_or_else(|| word.clone());
            let lines = format!(
                "{indent}{place}UNION {{\n{indent}  {place}{word}\n{indent}  \
                 {place}+{stem}(expanded)\n"
            );
            *text += &lines;
            if stem != *word {
                *text += &format!("{indent}  {place}{stem}(expanded)\n");
            }
            "}".to_owned()
        }
        Criterion::Word { pattern, within: names } => {
            format!("{}{}", within(names), shown(pattern))
        }
        Criterion::Phrase { words, within: names } => {
            format!("{}EXACT {{ {} }}", within(names), words.join(" "))
        }
        Criterion::Tags { attribute, patterns } => {
            let tags: Vec<String> = patterns.iter().map(shown).collect();
            format!("TAG:@{} {{ {} }}", name(*attribute), tags.join(" | "))
        }
        Criterion::Range { attribute, ends: [low, high], without } => {
            let sign = |is_without: bool| if is_without { "<" } else { "<=" };
            let (first, second) = (sign(without[0]), sign(without[1]));
            format!("NUMERIC {{{low:.6} {first} @{} {second} {high:.6}}}", name(*attribute))
        }
        Criterion::Place { attribute, middle: [longitude, latitude], radius_m } => {
            let name = name(*attribute);
            format!("GEO {name}:{{{longitude:.6},{latitude:.6} --> {radius_m:.6} m}}")
        }
        Criterion::Shape { attribute, relation, .. } => {
            format!("GEOSHAPE{{{} @{}}}", relation.name(), name(*attribute))
        }
        Criterion::Missing { attribute } => format!("ISMISSING{{{}}}", name(*attribute)),
        Criterion::Near { attribute, radius, .. } => {
            format!("VECTOR {{Vectors within {radius} in @{}}}", name(*attribute))
        }
    };
    *text += &format!("{indent}{line}\n");
}

fn shown(pattern: &Pattern) -> String {
    let text = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
    match pattern {
        Pattern::Word(word) => word.clone(),
        Pattern::Exact(word) => text(word),
        Pattern::Prefix(word) => format!("PREFIX{{{}*}}", text(word)),
        Pattern::Suffix(word) => format!("SUFFIX{{*{}}}", text(word)),
        Pattern::Infix(word) => format!("INFIX{{*{}*}}", text(word)),
        Pattern::Glob(word) => format!("WILDCARD{{{}}}", text(word)),
        Pattern::Fuzzy(word, _) => format!("FUZZY{{{word}}}"),
    }
}

/// Whether an attribute is a `TEXT` field.
pub(crate) fn is_text(attribute: &Attribute) -> bool {
    matches!(attribute.kind, AttributeKind::Text { .. })
}
