//! One random test of the whole server. A seed draws a *world*: a deployment of real processes, its
//! directives, commands and clients, faults, and what operators do. One oracle judges all worlds.
//! `tests/swarm.md` explains how to run it, and how to add to it.
//!
//! | module | job |
//! | --- | --- |
//! | `recipe` | draws the ingredients of a world, and lists the known faults |
//! | `themes`, `cell` | the sets of keys that are judged together, and their audits |
//! | `commands`, `operation` | draws operations, and turns them into requests |
//! | `directives` | draws configurations |
//! | `deployment`, `node`, `links` | runs the servers |
//! | `faults`, `operators`, `folders` | the events of a round, and what each permits |
//! | `workload`, `client`, `connection` | the clients |
//! | `world` | runs the rounds |
//! | `history`, `replies` | what the clients have seen, and what of it is compared |
//! | `search`, `model` | finds a serial order for each cell |
//! | `copies`, `subscribers` | the rules for replicas, snapshots, backups and listeners |
//! | `runner`, `statistics` | runs many worlds, shrinks a failure, and counts what was reached |

mod cell;
mod client;
mod commands;
mod connection;
mod copies;
mod deployment;
mod directives;
mod faults;
mod folders;
mod history;
mod links;
mod model;
mod node;
mod operation;
mod operators;
mod recipe;
mod replies;
mod runner;
mod search;
mod statistics;
mod subscribers;
mod themes;
mod workload;
mod world;

/// The first line of an error names the rule that is broken.
type Checked<T = ()> = Result<T, String>;
