//! Search requests: their options, the query language, and the matching of documents.

pub(super) mod arguments;
pub(super) mod ast;
mod explain;
pub(super) mod fuzzy;
pub(super) mod matcher;
mod parser;
pub(super) mod request;
pub(super) mod term_expansion;
pub(super) mod term_scan;
