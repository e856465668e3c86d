//! The output of `FT.EXPLAIN`: the syntax tree of a query, in the format of Redis.
//!
//! An `attribute` is an indexed field, by its position in the schema, and a `scope` lists those
//! that a term is restricted to. The attributes of a clause are something else: its options, such
//! as `$weight`.

use super::ast::{
    ClauseKind, ClauseNotation, FieldScope, QueryClause, SearchQuery, TermPattern, TermProximity,
};
use crate::search::{schema::IndexDefinition, text::phonetics::phonetic_code};

/// Writes the lines of a tree.
struct TreeWriter<'d> {
    definition: &'d IndexDefinition,
    text: String,
    depth: usize,
}

fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}

impl SearchQuery {
    /// The tree as `FT.EXPLAIN` shows it.
    pub(crate) fn explain(&self, definition: &IndexDefinition) -> String {
        let mut tree = TreeWriter { definition, text: String::new(), depth: 0 };
        let Some(knn) = &self.knn else {
            tree.clause(&self.clause);
            return tree.text;
        };
        let mut summary = format!("K={} nearest vectors to `{}` ", knn.count, knn.parameter);
        summary += &tree.vector_field(knn.attribute);
        for [name, value] in &knn.options {
            summary += &format!(", {} = {}", lossy(name), lossy(value));
        }
        summary += &format!(", yields distance as `{}`", lossy(&knn.distance_name));
        if matches!(self.clause.kind, ClauseKind::All) {
            tree.line(&format!("VECTOR {{{summary}}}"));
        } else {
            let suffix = format!(" => {{{summary}}}");
            tree.group("VECTOR ", &suffix, |tree| tree.clause(&self.clause));
        }
        tree.text
    }
}

impl TreeWriter<'_> {
    fn line(&mut self, line: &str) {
        self.text.extend(std::iter::repeat_n("  ", self.depth).chain([line, "\n"]));
    }

    fn group(&mut self, title: &str, suffix: &str, members: impl FnOnce(&mut Self)) {
        self.line(&format!("{title}{{"));
        self.depth += 1;
        members(self);
        self.depth -= 1;
        self.line(&format!("}}{suffix}"));
    }

    fn name(&self, attribute: usize) -> String {
        lossy(&self.definition.attributes[attribute].name)
    }

    fn vector_field(&self, attribute: usize) -> String {
        format!("in vector index associated with field @{}", self.name(attribute))
    }

    fn scope(&self, scope: Option<&[usize]>) -> String {
        match scope {
            Some([]) => "@NULL:".to_owned(),
            Some(scope) => {
                format!("@{}:", scope.iter().map(|at| self.name(*at)).collect::<Vec<_>>().join("|"))
            }
            None => String::new(),
        }
    }

    fn clause(&mut self, clause: &QueryClause) {
        let (scope, suffix) = (self.scope(common_scope(clause)), attributes(clause));
        let (title, members) = match &clause.kind {
            ClauseKind::And(clauses, _) => ("INTERSECT ", &clauses[..]),
            ClauseKind::Or(clauses) => ("UNION ", &clauses[..]),
            ClauseKind::Not(clause) => ("NOT", std::slice::from_ref(&**clause)),
            ClauseKind::Optional(clause) => ("OPTIONAL", std::slice::from_ref(&**clause)),
            _ => return self.leaf(clause, &scope, &suffix),
        };
        let title = format!("{scope}{title}");
        self.group(&title, &suffix, |tree| members.iter().for_each(|member| tree.clause(member)));
    }

    fn leaf(&mut self, clause: &QueryClause, prefix: &str, suffix: &str) {
        let (title, lines) = match &clause.kind {
            ClauseKind::Term { pattern: TermPattern::Term(term), scope } => {
                match self.variants(term, scope, clause.is_phonetic) {
                    variants if variants.len() > 1 => ("UNION".to_owned(), variants),
                    _ => return self.token(prefix, term, clause.weight),
                }
            }
            ClauseKind::Term { pattern: TermPattern::Exact(term), .. } => match clause.notation {
                ClauseNotation::Quoted => ("EXACT".to_owned(), vec![lossy(term)]),
                _ => return self.token(prefix, &lossy(term), clause.weight),
            },
            ClauseKind::Phrase { terms, .. } => ("EXACT".to_owned(), terms.clone()),
            ClauseKind::Tags { attribute, patterns } => {
                (format!("TAG:@{}", self.name(*attribute)), patterns.iter().map(pattern).collect())
            }
            _ => return self.line(&format!("{prefix}{}{suffix}", self.condition(clause))),
        };
        self.group(&format!("{prefix}{title} "), suffix, |tree| {
            lines.iter().for_each(|line| tree.line(&format!("{prefix}{line}")));
        });
    }

    fn token(&mut self, prefix: &str, token: &str, weight: f64) {
        let token = if token.is_empty() { "\"\"" } else { token };
        match weight == 1.0 {
            true => self.line(&format!("{prefix}{token}")),
            false => self.line(&format!("{prefix}{token} => {{$weight: {weight};}}")),
        }
    }

    /// A term, followed by its phonetic code, synonym groups and stems.
    fn variants(&self, term: &str, scope: &FieldScope, is_phonetic: bool) -> Vec<String> {
        let definition = self.definition;
        let mut expanded = Vec::new();
        if is_phonetic && definition.has_phonetics_in(scope.as_deref()) {
            expanded.extend(phonetic_code(term).map(|code| format!("<{code}")));
        }
        expanded.extend(definition.synonym_groups(term).map(|group| format!("~{}", lossy(group))));
        if definition.has_stems(scope.as_deref().filter(|scope| !scope.is_empty())) {
            let stem = definition.language.stem(term);
            expanded.push(format!("+{}", stem.as_deref().unwrap_or(term)));
            expanded.extend(stem);
        }
        let expanded = expanded.into_iter().map(|variant| variant + "(expanded)");
        std::iter::once(term.to_owned()).chain(expanded).collect()
    }

    /// The text of a clause that takes one line.
    fn condition(&self, clause: &QueryClause) -> String {
        let detail = match &clause.notation {
            ClauseNotation::Detail(detail) => &**detail,
            _ => "",
        };
        match &clause.kind {
            ClauseKind::All => "<WILDCARD>".to_owned(),
            ClauseKind::Term { pattern: term, .. } => pattern(term),
            ClauseKind::Range { attribute, bounds: [low, high], exclusive } => {
                let [first, second] = exclusive.map(|is| if is { "<" } else { "<=" });
                let name = self.name(*attribute);
                format!("NUMERIC {{{low:.6} {first} @{name} {second} {high:.6}}}")
            }
            ClauseKind::GeoRadius { attribute, center: [longitude, latitude], .. } => {
                let name = self.name(*attribute);
                format!("GEO {name}:{{{longitude:.6},{latitude:.6} --> {detail}}}")
            }
            ClauseKind::Shape { attribute, relation, .. } => {
                format!("GEOSHAPE{{{} @{}}}", relation.name(), self.name(*attribute))
            }
            ClauseKind::Missing { attribute } => format!("ISMISSING{{{}}}", self.name(*attribute)),
            ClauseKind::VectorRange { attribute, radius, name, .. } => {
                let name =
                    name.as_ref().map(|name| format!(", yields distance as `{}`", lossy(name)));
                format!(
                    "VECTOR {{Vectors that are within {radius} distance radius from `{detail}` \
                     {}{}}}",
                    self.vector_field(*attribute),
                    name.unwrap_or_default()
                )
            }
            _ => "<empty>".to_owned(),
        }
    }
}

/// The scope that all parts of a clause have.
fn common_scope(clause: &QueryClause) -> Option<&[usize]> {
    match &clause.kind {
        ClauseKind::Term { scope, .. } | ClauseKind::Phrase { scope, .. } => scope.as_deref(),
        ClauseKind::And(clauses, _) | ClauseKind::Or(clauses) => {
            let mut scopes = clauses.iter().map(common_scope);
            let first = scopes.next()??;
            scopes.all(|scope| scope == Some(first)).then_some(first)
        }
        _ => None,
    }
}

/// The attributes of a clause that differ from their defaults.
fn attributes(clause: &QueryClause) -> String {
    let mut text = String::new();
    if clause.weight != 1.0 {
        text += &format!(" $weight: {};", clause.weight);
    }
    if let ClauseKind::And(_, proximity) = &clause.kind
        && *proximity != TermProximity::default()
    {
        text.extend(proximity.slop.map(|slop| format!(" $slop: {slop};")));
        text += &format!(" $inorder: {};", proximity.in_order);
    }
    if text.is_empty() { text } else { format!(" => {{{text} }}") }
}

fn pattern(pattern: &TermPattern) -> String {
    match pattern {
        TermPattern::Term(term) => term.clone(),
        TermPattern::Exact(term) if term.is_empty() => "\"\"".to_owned(),
        TermPattern::Exact(term) => lossy(term),
        TermPattern::Prefix(term) => format!("PREFIX{{{}*}}", lossy(term)),
        TermPattern::Suffix(term) => format!("SUFFIX{{*{}}}", lossy(term)),
        TermPattern::Infix(term) => format!("INFIX{{*{}*}}", lossy(term)),
        TermPattern::Glob(term) => format!("WILDCARD{{{}}}", lossy(term)),
        TermPattern::Fuzzy(term, _) => format!("FUZZY{{{term}}}"),
    }
}
