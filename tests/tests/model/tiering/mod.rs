//! Data that is on the disk and not in memory.

mod requests;
