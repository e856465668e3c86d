//! The parser of the RediSearch query language.
//!
//! ```text
//!  query   = clause [=> [KNN 10 @a $vector AS name]]
//!  clause  = clause clause | clause '|' clause | -clause | ~clause | @a|b: clause | (clause)
//!          | clause => {$weight: 2; ...} | operand
//!  operand = word | pre* | *suf | %fuzzy% | "a phrase" | w'w?ld*' | * | ismissing(@a) | ''
//!          | @a:{tag | tag} | @a:[1 (5] | @a >= 1 | @a:[13.4 52.5 5 km]
//!          | @a:[VECTOR_RANGE 0.2 $vector] | @a:[WITHIN $shape]
//! ```
//!
//! `$name` stands for a parameter from `PARAMS`. `\` escapes the next character.
//!
//! It is an operator-precedence parser with an explicit stack, so deep nesting needs no recursion.
//! Dialect 1 has other precedences than the later ones ([`PendingOperator::ends_before`]), and
//! fewer kinds of operands. A request without `DIALECT` may use all kinds. The text never selects
//! the precedences, because a part of it may come from an application's user. But a query with
//! such an operand is refused where dialect 1 would find more than its author may expect, as with
//! `-@owner:{tom} $text`, or would restrict a term to another field.
//!
//! | module | contents |
//! | --- | --- |
//! | `scanner` | characters, names, values and parameters |
//! | `terms` | the operands that match texts |
//! | `filters` | the operands that start with `@`, and `KNN` |
//! | `chinese` | the phrases that find Chinese words |
//!
//! The *dialect* is the syntax version that `DIALECT` selects. A *scope* lists the schema
//! attributes (indexed fields) that terms are restricted to. The attributes of a clause are
//! something else: its options in `=> {...}`.

mod chinese;
mod filters;
mod scanner;
mod terms;

use std::cell::Cell;

use ahash::AHashMap;

pub(super) use self::filters::geo_radius;
use super::ast::{ClauseKind, FieldScope, QueryClause, SearchQuery, TermProximity};
use crate::search::{
    error::{QueryError, SyntaxHint},
    schema::IndexDefinition,
};

/// The maximum depth of the syntax tree, which later steps traverse recursively.
const DEPTH_MAX: usize = 64;
/// The maximum number of open parentheses and operators.
const OPERATORS_MAX: usize = 1024;
/// From this depth on, an intersection is merged into the intersection to its left.
const MERGE_DEPTH: usize = 16;
/// The maximum number of clauses that are moved to merge a list into the one to its left.
const MERGED_CLAUSES_MAX: usize = 256;

/// The schema and options that a query is parsed with.
pub(super) struct ParseContext<'a> {
    pub(super) definition: &'a IndexDefinition,
    pub(super) parameters: &'a [(&'a [u8], &'a [u8])],
    pub(super) dialect: u8,
    /// The request names no dialect. So it may have the operands that dialect 1 lacks.
    pub(super) is_default_dialect: bool,
    /// `VERBATIM`: no expansion to stems, phonetic codes or synonyms.
    pub(super) is_verbatim: bool,
    /// `NOSTOPWORDS`: stop words are kept.
    pub(super) keeps_stop_words: bool,
    /// `INFIELDS`
    pub(super) scope: FieldScope,
    /// `SLOP` and `INORDER`, for each intersection without attributes of its own.
    pub(super) proximity: TermProximity,
    /// `MINPREFIX`: a prefix, suffix or infix with fewer bytes matches nothing.
    pub(super) affix_bytes_min: usize,
}

struct QueryParser<'a> {
    text: &'a [u8],
    at: usize,
    ctx: &'a ParseContext<'a>,
    is_dialect_1: bool,
    /// The query has an operand that dialect 1 lacks.
    has_newer_operand: bool,
    /// The first offset that must not be read as in dialect 1 beside such an operand.
    ambiguity: Cell<Option<usize>>,
    operators: Vec<PendingOperator>,
    scope: FieldScope,
    parameters: AHashMap<&'a [u8], &'a [u8]>,
    /// The offset of the first alternative that is missing around a `|`.
    empty_alternative: Option<usize>,
    /// The running totals of terms and bytes, which are limited.
    term_count: usize,
    byte_count: usize,
}

/// The kind of the next token, as far as precedence depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenKind {
    /// The end of the text, or the arrow before `KNN`.
    End,
    Open,
    Close,
    Or,
    Not,
    Optional,
    /// The arrow before attributes.
    Attributes,
    Quote,
    Operand,
}

/// An operator whose right operand is not complete yet.
enum PendingOperator {
    Parenthesis,
    And(ParsedOperand),
    Or(ParsedOperand),
    Not,
    Optional,
    /// `@field:`, with the scope that applies after it.
    Scope(FieldScope),
}

/// A parsed part of the query.
#[derive(Default)]
struct ParsedOperand {
    /// `None` for stop words, which are no condition.
    clause: Option<QueryClause>,
    depth: usize,
    /// It is an intersection or union without attributes, so it can take more clauses.
    is_extensible: bool,
}

/// Parses a query.
pub(super) fn parse(text: &[u8], ctx: &ParseContext<'_>) -> Result<SearchQuery, QueryError> {
    QueryParser::new(text, ctx).query()
}

impl PendingOperator {
    /// Whether its right operand ends before this token.
    ///
    /// In dialect 1, `|` binds tighter than everything else, and a sign covers the clauses that
    /// follow it, up to certain tokens.
    fn ends_before(&self, next: TokenKind, is_dialect_1: bool) -> bool {
        use TokenKind::{Close, End, Not, Optional, Or, Quote};
        match (self, is_dialect_1) {
            (Self::Parenthesis, _) => false,
            (Self::Or(_), false) => matches!(next, End | Close | Or),
            (_, false) | (Self::Or(_), true) => true,
            (Self::And(_) | Self::Scope(_), true) => next != Or,
            (Self::Not, true) => matches!(next, End | Close | Optional | Not | Quote),
            (Self::Optional, true) => matches!(next, End | Close | Optional),
        }
    }
}

impl ParsedOperand {
    fn new(clause: Option<QueryClause>) -> Self {
        let depth = clause.as_ref().map_or(0, QueryClause::depth);
        Self { clause, depth, is_extensible: false }
    }

    fn wrapped(self, kind: fn(Box<QueryClause>) -> ClauseKind) -> Self {
        let clause = self.clause.map(|clause| kind(Box::new(clause)).into());
        Self { clause, depth: self.depth + 1, is_extensible: false }
    }

    /// Its number of clauses, if it is an extensible list of this kind.
    fn list_len(&self, is_union: bool) -> Option<usize> {
        match &self.clause.as_ref().filter(|_| self.is_extensible)?.kind {
            ClauseKind::Or(clauses) if is_union => Some(clauses.len()),
            ClauseKind::And(clauses, _) if !is_union => Some(clauses.len()),
            _ => None,
        }
    }

    /// The clauses that it contributes to a list, and their depth.
    fn into_members(self, is_merged: bool) -> (Vec<QueryClause>, usize) {
        match self.clause {
            Some(QueryClause { kind: ClauseKind::And(list, _) | ClauseKind::Or(list), .. })
                if is_merged =>
            {
                (list, self.depth - 1)
            }
            clause => (clause.into_iter().collect(), self.depth),
        }
    }

    /// The intersection with this proximity, or without one the union. Nested lists of the same
    /// kind are merged, because object mappers put parentheses around each pair.
    fn joined(self, right: Self, proximity: Option<TermProximity>) -> Self {
        if self.clause.is_none() || right.clause.is_none() {
            return if self.clause.is_none() { right } else { self };
        }
        let is_union = proximity.is_none();
        let merges_left = self.list_len(is_union).is_some();
        let merges_right = right.list_len(is_union).is_some_and(|len| len <= MERGED_CLAUSES_MAX)
            && (is_union || right.depth >= MERGE_DEPTH);
        let (mut clauses, left_depth) = self.into_members(merges_left);
        let (more, right_depth) = right.into_members(merges_right);
        clauses.extend(more);
        let kind = match proximity {
            Some(proximity) => ClauseKind::And(clauses, proximity),
            None => ClauseKind::Or(clauses),
        };
        let depth = left_depth.max(right_depth) + 1;
        Self { clause: Some(kind.into()), depth, is_extensible: true }
    }
}

impl<'a> QueryParser<'a> {
    fn new(text: &'a [u8], ctx: &'a ParseContext<'a>) -> Self {
        Self {
            text,
            at: 0,
            ctx,
            is_dialect_1: ctx.dialect == 1,
            has_newer_operand: false,
            ambiguity: Cell::new(None),
            operators: Vec::new(),
            scope: ctx.scope.clone(),
            parameters: ctx.parameters.iter().copied().collect(),
            empty_alternative: None,
            term_count: 0,
            byte_count: 0,
        }
    }

    fn query(&mut self) -> Result<SearchQuery, QueryError> {
        self.count_bytes(self.text.len())?;
        self.next_token();
        let mut clause = if self.peek().is_some() { self.expression()? } else { None };
        if let Some(clause) = clause.as_mut().filter(|_| self.ctx.definition.language.is_chinese) {
            self.split_chinese(clause)?;
        }
        if let Some(offset) = self.empty_alternative {
            self.at = offset;
            return Err(self.error());
        }
        let query = if self.accept("=>") {
            self.knn(clause.unwrap_or_else(|| ClauseKind::All.into()))?
        } else {
            SearchQuery::new(clause.unwrap_or_else(|| ClauseKind::Nothing.into()), None)
        };
        self.next_token();
        if self.peek().is_some() {
            return Err(self.error());
        }
        if let Some(offset) = self.ambiguity.get().filter(|_| self.has_newer_operand) {
            self.at = offset;
            return Err(self.syntax_error(Some(SyntaxHint::Ambiguity)));
        }
        query.check_distance_names(self.ctx.definition)?;
        Ok(query)
    }

    /// Whether the operands that dialect 1 lacks are allowed.
    fn has_newer_operands(&self) -> bool {
        !self.is_dialect_1 || self.ctx.is_default_dialect
    }

    /// Fails unless they are, because the operand at the current position is one of them.
    fn require_newer_operands(&mut self) -> Result<(), QueryError> {
        self.has_newer_operand = true;
        match self.has_newer_operands() {
            true => Ok(()),
            false => Err(self.syntax_error(Some(SyntaxHint::Dialect2))),
        }
    }

    fn note_ambiguity(&self) {
        self.ambiguity.set(self.ambiguity.get().or(Some(self.at)));
    }

    /// Notes that a further condition begins here, which each pending sign and field then covers.
    fn note_further_condition(&self) {
        use PendingOperator::{Not, Optional, Parenthesis, Scope};
        let mut pending = self.operators.iter().rev().take_while(|it| !matches!(it, Parenthesis));
        if pending.any(|it| matches!(it, Not | Optional | Scope(_))) {
            self.note_ambiguity();
        }
    }

    /// Notes if this token mixes `|` with an intersection under a sign. Dialect 1 makes that
    /// narrower, so it would exclude less.
    fn note_mixed_operators(&self, next: TokenKind) {
        use PendingOperator::{And, Not, Optional, Or, Parenthesis};
        let mut pending = self.operators.iter().rev().take_while(|it| !matches!(it, Parenthesis));
        let is_mixed = match next {
            TokenKind::End | TokenKind::Close => false,
            TokenKind::Or => pending.any(|it| matches!(it, And(_))),
            _ => pending.any(|it| matches!(it, Or(_))),
        };
        if self.is_dialect_1
            && is_mixed
            && self.operators.iter().any(|it| matches!(it, Not | Optional))
        {
            self.note_ambiguity();
        }
    }

    /// Parses up to the end of the text or to `KNN`. `None` if there are only stop words.
    fn expression(&mut self) -> Result<Option<QueryClause>, QueryError> {
        let mut operand = self.operand()?;
        loop {
            let next = self.next_token();
            if next == TokenKind::Attributes {
                self.apply_attributes(&mut operand)?;
                continue;
            }
            self.note_mixed_operators(next);
            operand = self.reduce(operand, next)?;
            match next {
                TokenKind::End if self.operators.is_empty() => return Ok(operand.clause),
                TokenKind::Close if self.operators.pop().is_some() => self.at += 1,
                TokenKind::End | TokenKind::Close => return Err(self.error()),
                TokenKind::Or => {
                    self.note_further_condition();
                    self.at += 1;
                    self.push(PendingOperator::Or(operand))?;
                    operand = self.operand()?;
                }
                _ => {
                    self.note_further_condition();
                    self.push(PendingOperator::And(operand))?;
                    operand = self.operand()?;
                }
            }
        }
    }

    fn push(&mut self, operator: PendingOperator) -> Result<(), QueryError> {
        self.operators.push(operator);
        if self.operators.len() > OPERATORS_MAX { Err(QueryError::TooDeep) } else { Ok(()) }
    }

    /// Applies the pending operators that end before the next token.
    fn reduce(
        &mut self,
        mut right: ParsedOperand,
        next: TokenKind,
    ) -> Result<ParsedOperand, QueryError> {
        let is_dialect_1 = self.is_dialect_1;
        while let Some(operator) = self.operators.pop_if(|top| top.ends_before(next, is_dialect_1))
        {
            right = match operator {
                PendingOperator::Parenthesis => right,
                PendingOperator::And(left) => left.joined(right, Some(self.ctx.proximity)),
                PendingOperator::Or(left) => left.joined(right, None),
                PendingOperator::Not => right.wrapped(ClauseKind::Not),
                PendingOperator::Optional => right.wrapped(ClauseKind::Optional),
                PendingOperator::Scope(outer) => {
                    self.scope = outer;
                    ParsedOperand { is_extensible: right.list_len(true).is_some(), ..right }
                }
            };
            if right.depth > DEPTH_MAX {
                return Err(QueryError::TooDeep);
            }
        }
        Ok(right)
    }

    /// Parses the next operand, and pushes the prefix operators before it.
    fn operand(&mut self) -> Result<ParsedOperand, QueryError> {
        loop {
            let next = self.next_token();
            let operator = match next {
                TokenKind::Open => PendingOperator::Parenthesis,
                TokenKind::Not => PendingOperator::Not,
                TokenKind::Optional => PendingOperator::Optional,
                TokenKind::Operand if self.peek() == Some(b'@') => {
                    self.count_terms(1)?;
                    match self.field()? {
                        Some(filter) => return Ok(ParsedOperand::new(Some(filter))),
                        None => continue,
                    }
                }
                TokenKind::Operand | TokenKind::Quote => return self.text_operand(),
                TokenKind::Or => {
                    // It is reported last, because an exceeded limit is the clearer error.
                    self.empty_alternative.get_or_insert(self.at);
                    self.count_terms(1)?;
                    return Ok(ParsedOperand::default());
                }
                TokenKind::End | TokenKind::Close | TokenKind::Attributes => {
                    return Err(self.error());
                }
            };
            self.count_terms(usize::from(next != TokenKind::Open))?;
            self.at += 1;
            self.push(operator)?;
        }
    }

    /// Restricts the following terms to these attributes.
    fn enter_scope(&mut self, mut attributes: Vec<usize>) -> Result<(), QueryError> {
        // In dialect 1 nested scopes intersect. Later, the innermost applies.
        if self.is_dialect_1
            && self.scope != self.ctx.scope
            && self.scope.as_deref() != Some(&attributes)
        {
            self.note_ambiguity();
        }
        if let Some(outer) = if self.is_dialect_1 { &self.scope } else { &self.ctx.scope } {
            attributes.retain(|attribute| outer.contains(attribute));
        }
        // `@a:x | @a:y | ...` would otherwise nest once for each alternative.
        let is_alternative = matches!(self.operators.last(), Some(PendingOperator::Or(_)));
        let is_repeated =
            self.scope != self.ctx.scope && self.scope.as_deref() == Some(&attributes);
        if self.is_dialect_1 && is_alternative && is_repeated {
            return Ok(());
        }
        let outer = self.scope.replace(attributes.into());
        self.push(PendingOperator::Scope(outer))
    }

    /// Parses `=> {$name: value; ...}` for an operand.
    fn apply_attributes(&mut self, operand: &mut ParsedOperand) -> Result<(), QueryError> {
        self.expect("=>")?;
        operand.is_extensible = false;
        let (definition, mut is_phonetic) = (self.ctx.definition, None);
        self.attributes(|name, value| match &mut operand.clause {
            Some(_) if name == "phonetic" => {
                is_phonetic = Some(super::ast::parse_flag(name, value)?);
                Ok(())
            }
            Some(clause) => clause.set_attribute(name, value),
            None => Ok(()),
        })?;
        if let (Some(clause), Some(is_phonetic)) = (&mut operand.clause, is_phonetic) {
            // It visits all terms of the clause, so they count again.
            let visited = clause.set_phonetic(is_phonetic, definition)?;
            self.count_terms(visited)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
