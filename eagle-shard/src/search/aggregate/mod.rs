//! `FT.AGGREGATE`: the pipeline, its expressions and reducers, and cursors.
//!
//! ```text
//!  each shard    matches ─▶ rows ─▶ APPLY, FILTER ─▶ first GROUPBY, SORTBY or LIMIT ─▶ partial result
//!  coordinator   partial results ─▶ merged in that stage ─▶ the later stages ─▶ reply, or a cursor
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `options`, `stage` | parsing, and the check of property names |
//! | `input` | a shard's part: rows from columns and documents |
//! | `pipeline` | runs the stages, and merges partial results |
//! | `group`, `reducer` | `GROUPBY` and `REDUCE` |
//! | `sort` | `SORTBY` and `LIMIT` |
//! | `expression`, `function`, `datetime` | `APPLY` and `FILTER` |
//! | `row`, `row_value` | rows and their values |
//! | `ranking` | the stages that run before the documents of a cursor or a page are loaded |
//! | `cursor` | the rows that `FT.CURSOR READ` returns later |
//!
//! A *stage* is one `APPLY`, `FILTER`, `GROUPBY`, `SORTBY` or `LIMIT`. The *coordinator* runs the
//! command for the client. A *property* is a named value of a row.

pub(super) mod cursor;
mod datetime;
pub(super) mod expression;
mod function;
mod group;
pub(super) mod input;
pub(super) mod options;
pub(super) mod pipeline;
pub(super) mod ranking;
mod reducer;
mod row;
pub(super) mod row_value;
mod sort;
mod stage;

#[cfg(test)]
pub(super) mod tests;
