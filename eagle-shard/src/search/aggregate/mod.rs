//! `FT.AGGREGATE`: the pipeline, its expressions and reducers, and cursors.

pub(super) mod cursor;
mod datetime;
pub(super) mod expression;
mod function;
pub(super) mod pipeline;
mod reducer;
pub(super) mod row_value;
