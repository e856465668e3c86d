//! The events of a round. Each module has a table of them, which says what each permits.

pub(crate) mod access;
pub(crate) mod faults;
pub(crate) mod folders;
pub(crate) mod operators;
