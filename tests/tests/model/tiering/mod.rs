//! Data that is on the disk and not in memory.

mod background;
mod cold_pair;
mod planners;
mod readers;
mod requests;
mod whole_keyspace;
