//! One random test of the whole server. A seed draws a *world*: a deployment of real processes, its
//! directives, commands and clients, faults, and what operators do. One oracle judges all worlds.
//! `tests/swarm.md` explains how to run it, and how to add to it.
//!
//! | module | job |
//! | --- | --- |
//! | `recipe`, `subjects` | draws the ingredients of a world, and lists the known faults |
//! | `themes`, `cell` | the sets of keys that are judged together, and their audits |
//! | `commands`, `operation` | draws operations, and turns them into requests |
//! | `directives` | draws configurations |
//! | `deployment`, `node`, `links` | runs the servers |
//! | `events` | the events of a round, and what each permits |
//! | `workload`, `client`, `connection` | the clients |
//! | `world` | runs the rounds |
//! | `oracle` | judges what the clients have seen, and each copy of the data |
//! | `runner`, `statistics` | runs many worlds, shrinks a failure, and counts what was reached |

mod cell;
mod client;
mod commands;
mod connection;
mod deployment;
mod directives;
mod events;
mod links;
mod node;
mod operation;
mod oracle;
mod recipe;
mod runner;
mod statistics;
mod subjects;
mod themes;
mod workload;
mod world;

/// The first line of an error names the rule that is broken.
type RuleResult<T = ()> = Result<T, String>;
