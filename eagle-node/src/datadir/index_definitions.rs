//! Persists search index definitions in `eagle.search`, in the node's directory.
//!
//! Each change rewrites the file in a job, before any core applies it. A node without pools has no
//! such file.
//!
//! In a cluster the definitions are part of the topology. There the file only has what the node
//! defined as a standalone server, which it proposes to a cluster without definitions.

use std::{
    convert::Infallible,
    fs, io,
    path::Path,
    sync::{Arc, OnceLock, mpsc},
};

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{command::args::is, search::Catalog};

use super::pools::file_error;
use crate::{
    cluster::driver::Control,
    config::rewrite,
    core::jobs::{ClusterChange, NodeQuestions},
    os::start_error::StartError,
    shared::{Shared, published::Published},
    topology::{Definitions, Entry, NodeId, Refusal},
};

/// The file's name.
const NAME: &str = "eagle.search";

fn store(shared: &Shared, catalog: &Catalog) -> Result<(), String> {
    let Some(path) = &shared.definitions_file else { return Ok(()) };
    rewrite::replace(path, &catalog.dump()).map_err(|error| {
        tracing::warn!(
            "the definitions of indexes could not be written to {}: {error}",
            path.display()
        );
        "MISCONF The definitions of indexes could not be written. See the log.".to_owned()
    })
}

/// Executes a command that changes definitions, then stores and publishes them. Returns the integer
/// for its reply.
pub(crate) fn change(shared: &Shared, words: Args<'_>) -> Result<i64, String> {
    let before = shared.definitions.load().clone();
    let (after, number) = before.after(words)?;
    store(shared, &after)?;
    let after = Arc::new(after);
    shared
        .definitions
        .update(|_| Ok::<_, Infallible>(Arc::clone(&after)))
        .unwrap_or_else(|never| match never {});
    Ok(number)
}

/// The command that may delete an index's documents along with it.
const DROP: &[u8] = b"ft.dropindex";
/// How often a change is attempted if other nodes change the definitions concurrently.
const TRIES: usize = 20;
/// How long other nodes may take to learn a change, in milliseconds.
const LEARNED_MS_MAX: u64 = 1_000;
/// How long they may take to delete the documents of an index, in milliseconds.
const DELETED_MS_MAX: u64 = 60_000;

/// Applies a command's change of the definitions through Raft. All reachable nodes know it
/// afterwards. Returns the integer for the command's reply.
pub(crate) fn agree(shared: &Shared, control: &Control, words: Args<'_>) -> Result<i64, String> {
    let redefined = Refusal::Redefined.to_string();
    for _ in 0..TRIES {
        let view = shared.cluster.view().ok_or("CLUSTERDOWN The cluster is down")?;
        let known = view.topology.definitions();
        shared.adopt_definitions();
        let (after, number) = shared.definitions.load().clone().after(words)?;
        if words.get(0) == Some(DROP) && words.get(2).is_some_and(|word| is(word, "DD")) {
            let drop: OwnedArgs = [DROP, &words[1], b"DD"].into_iter().collect();
            let primaries = view.topology.groups().map(|group| (group.primary, drop.clone()));
            ask(control, primaries.collect(), 0, DELETED_MS_MAX)?;
        }
        let commands = Definitions::spell(&after.commands());
        known.check_size(&commands)?;
        let entry = Entry::Define { known: known.version(), commands };
        match control.grant(ClusterChange::Change(entry)) {
            Err(line) if line == redefined => continue,
            result => result?,
        }
        let view = shared.cluster.view().ok_or("CLUSTERDOWN The cluster is down")?;
        shared.adopt_definitions();
        let others = view.topology.nodes().map(|node| node.id).filter(|node| *node != view.me);
        let others = others.map(|node| (node, OwnedArgs::default())).collect();
        if let Err(why) = ask(control, others, view.topology.version(), LEARNED_MS_MAX) {
            tracing::debug!("a node learns the definitions of indexes later: {why}");
        }
        return Ok(number);
    }
    Err(redefined)
}

/// Sends requests to nodes, and waits for their responses.
fn ask(
    control: &Control,
    questions: Vec<(NodeId, OwnedArgs)>,
    topology: u64,
    ms_max: u64,
) -> Result<(), String> {
    let (tell, told) = mpsc::channel();
    let answers: Arc<OnceLock<Vec<Vec<u8>>>> = Arc::default();
    let asked = NodeQuestions { questions, topology, ms_max, answers: Arc::clone(&answers) };
    let tell = move |result| {
        // The job waits for the result.
        let _ = tell.send(result);
    };
    control.ask(asked, Box::new(tell));
    told.recv().unwrap_or_else(|_| Err("ERR The node ends".to_owned()))?;
    let refusal = answers.get().into_iter().flatten().find_map(|answer| answer.strip_prefix(b"-"));
    refusal.map_or(Ok(()), |line| Err(String::from_utf8_lossy(line.trim_ascii_end()).into_owned()))
}

/// Stores the current definitions, after a flush has changed them.
pub(crate) fn store_present(shared: &Shared) -> Result<i64, String> {
    let present = shared.definitions.load().clone();
    store(shared, &present).map(|()| 0)
}

/// Loads the definitions from a directory, and stores them there from now on.
///
/// # Errors
/// The file cannot be read, or is corrupt.
pub(crate) fn open(shared: &mut Shared, dir: &Path) -> Result<(), StartError> {
    let path = dir.join(NAME);
    match fs::read(&path) {
        Ok(bytes) => {
            let catalog = Catalog::load(&bytes).map_err(|why| {
                file_error(&path, &io::Error::new(io::ErrorKind::InvalidData, why))
            })?;
            shared.definitions = Published::new(Arc::new(catalog));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(file_error(&path, &error)),
    }
    shared.definitions_file = Some(path);
    Ok(())
}
