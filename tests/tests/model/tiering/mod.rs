//! Data that is on the disk and not in memory.

mod background;
mod requests;
