//! Handlers of the search commands that only read the catalog, and of `#search`, the internal
//! command by which a search coordinator on another node sends a request to a shard.
//!
//! The *catalog* is the node's set of index definitions, aliases, dictionaries and settings. The
//! handlers call `index_dirty_keys` first, which applies pending key changes to the indexes,
//! because a pending flush also drops definitions.

use eagle_resp::{OwnedArgs, Protocol};

use super::{
    coordinator::{SearchCoordinator, SearchStep},
    participants::{ReceivedResponse, SearchTargets, ShardAddress},
    shard_request::ShardRequest,
};
use crate::{
    call::Call,
    error::Error,
    search::{error::UNKNOWN_INDEX, query::request::SearchRequest},
    shard::Shard,
    spec::CommandRoute,
};

/// `#search`
pub(crate) fn shard_search(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let request = ShardRequest::decode(call.args, shard.catalog());
    call.reply
        .bulk(&request.map_or_else(|error| error, |request| shard.handle_search_request(&request)));
    Ok(())
}

/// `FT._LIST`
pub(crate) fn list_indexes(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    shard.index_dirty_keys();
    let names = shard.catalog().names();
    call.reply.set(names.len());
    names.for_each(|name| call.reply.bulk(name));
    Ok(())
}

/// `FT.ALIASLIST`
pub(crate) fn aliases(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    shard.index_dirty_keys();
    let catalog = shard.catalog();
    let Some(definition) = catalog.find(call.arg(1)?) else {
        return Err(Error::Message(UNKNOWN_INDEX));
    };
    let aliases = catalog.aliases().filter(|(_, name)| *name == definition.name);
    let aliases: Vec<&[u8]> = aliases.map(|(alias, _)| alias).collect();
    call.reply.set(aliases.len());
    aliases.iter().for_each(|alias| call.reply.bulk(alias));
    Ok(())
}

/// The query tree as text. On a parse error, writes the error reply and returns `None`.
fn explain_query(shard: &mut Shard, call: &mut Call<'_>) -> Result<Option<String>, Error> {
    shard.index_dirty_keys();
    let args: OwnedArgs = call.args.iter().collect();
    // `false`: as `FT.SEARCH`, not `FT.AGGREGATE`.
    Ok(match SearchRequest::parse(args.as_args(), false, shard.catalog()) {
        Ok(request) => Some(request.query.explain(&request.definition)),
        Err(error) => {
            error.write(&mut call.reply);
            None
        }
    })
}

/// `FT.EXPLAIN`
pub(crate) fn explain(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(text) = explain_query(shard, call)? {
        call.reply.bulk(text.as_bytes());
    }
    Ok(())
}

/// `FT.EXPLAINCLI`
pub(crate) fn explain_lines(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(text) = explain_query(shard, call)? {
        let lines: Vec<&str> = text.split('\n').collect();
        call.reply.array(lines.len());
        lines.iter().for_each(|line| call.reply.bulk(line.as_bytes()));
    }
    Ok(())
}

/// `FT.DICTDUMP`
pub(crate) fn dictdump(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    shard.index_dirty_keys();
    let words = shard.catalog().dictionary(call.arg(1)?);
    call.reply.set(words.map_or(0, |words| words.len()));
    words.into_iter().flatten().for_each(|word| call.reply.bulk(word));
    Ok(())
}

/// `FT.SYNDUMP`
pub(crate) fn synonyms(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    shard.index_dirty_keys();
    let Some(definition) = shard.catalog().find(call.arg(1)?) else {
        return Err(Error::Message(UNKNOWN_INDEX));
    };
    let synonyms = &definition.synonyms;
    match call.reply.protocol {
        Protocol::Resp3 => call.reply.map(synonyms.len()),
        Protocol::Resp2 => call.reply.array(2 * synonyms.len()),
    }
    for (word, groups) in synonyms {
        call.reply.bulk(word.as_bytes());
        call.reply.array(groups.len());
        groups.iter().for_each(|group| call.reply.bulk(&group.name));
    }
    Ok(())
}

/// Runs a whole search on a single shard, which is the client's.
pub(crate) fn search_single_shard(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let CommandRoute::Search(kind) = call.spec.route else { unreachable!("it is a search") };
    let protocol = call.reply.protocol;
    let targets = SearchTargets::standalone(1, call.db);
    let (mut coordinator, mut step) =
        SearchCoordinator::start(shard, kind, call.args, protocol, targets, call.now);
    loop {
        match step {
            SearchStep::Reply(reply) => {
                call.reply.out.extend_from_slice(&reply);
                return Ok(());
            }
            SearchStep::Send(requests) => {
                let responses: Vec<Vec<u8>> = requests
                    .into_iter()
                    .map(|(_, request)| shard.fetch_and_handle_search_request(&request))
                    .collect();
                let response = |(index, response)| ReceivedResponse {
                    request: index,
                    shard: ShardAddress::local(0),
                    response,
                };
                let responses: Vec<ReceivedResponse<'_>> =
                    responses.iter().map(Vec::as_slice).enumerate().map(response).collect();
                step = coordinator.handle_responses(shard, &responses, call.now);
            }
        }
    }
}
