//! The requests of a search coordinator to a shard. Within a node they travel as values. Other
//! nodes get them as `#search` commands:
//!
//! | after `#search` | request | response |
//! | --- | --- | --- |
//! | `find command ...` | `Search` | the first slice of results |
//! | `count command ...` | `CountTerms` | the statistics of the query's terms |
//! | `weigh task statistics` | `Resume` | the first slice of results |
//! | `more task` | `NextSlice` | the next slice |
//! | `last task` | `FinishEarly` | the partial results |
//! | `fetch references command ...` | `Fetch` | the fields of the first of these documents |
//! | `cancel task` | `Cancel` | nothing |
//! | `facts index` | `IndexStats` | statistics for `FT.INFO` |
//! | `tags index field [from]` | `Tags` | a batch of tags, and the start of the next batch |
//! | `similar index distance from term ...` | `SimilarTerms` | likewise, a batch of similar terms |
//! | `labels from command ...` | `Labels` | the results for a slice of keys |
//! | `rows index cursor [count]` | `ReadCursor` | the next rows, and whether there are more |
//! | `forget index cursor` | `DeleteCursor` | nothing |
//!
//! Nodes of different releases exchange these commands, so the encoding must not change. A
//! coordinator that wants references puts `PARAMS 2 #spare n` after the query of `find` or
//! `count`. Earlier releases ignore that parameter, and send all fields. `PARAMS 2 #dialect n`
//! follows, also in `fetch`, if the query has the coordinator's default dialect.
//!
//! The *coordinator* runs a search for a client. A *task* is a shard's part of it, and runs in
//! *slices*, steps of bounded work. *Term statistics* are the document counts that scoring needs
//! from all shards. The *catalog* is the node's set of index definitions, aliases, dictionaries and
//! settings.

use std::sync::Arc;

use eagle_resp::{Args, OwnedArgs, number::parse_u64};

use super::{
    encoding::WireReader, fetch::DocumentRequest, label_search::LabelRequest,
    participants::ShardAddress, shard_response::encode_error,
};
use crate::call::DbId;
use crate::search::{
    aggregate::cursor::ReferenceSlot,
    error::SearchError,
    query::{
        matcher::TermStats,
        request::{DIALECT_MARKER, FieldLoading, RequestOutput, SearchRequest},
    },
    schema::catalog::IndexCatalog,
};

/// The arguments before the number of spare results of [`FieldLoading::Deferred`].
const DEFERRED_MARKER: [&[u8]; 3] = [b"PARAMS", b"2", b"#spare"];
/// The position of a search's first option, after its name, its index and its query.
const FIRST_OPTION: usize = 3;

/// Requests, each for one shard or node.
pub type SearchRound = Vec<(ShardAddress, ShardRequest)>;

/// An `FT.SEARCH` or `FT.AGGREGATE` that was parsed once for all shards of a node.
#[derive(Clone, Debug)]
pub struct ParsedSearch {
    /// The command, with its name in lower case.
    pub(super) command: OwnedArgs,
    /// The definitions that it was parsed with.
    catalog: Arc<IndexCatalog>,
    pub(super) request: Arc<SearchRequest>,
}

impl ParsedSearch {
    pub(super) fn parse(
        command: OwnedArgs,
        catalog: &Arc<IndexCatalog>,
    ) -> Result<Self, SearchError> {
        let args = command.as_args();
        let is_aggregation = args.get(0).is_some_and(|name| name == b"ft.aggregate");
        let request = Arc::new(SearchRequest::parse(args, is_aggregation, catalog)?);
        Ok(Self { command, catalog: Arc::clone(catalog), request })
    }

    /// The request for a shard with this catalog. While definitions change, it may be older or
    /// newer than the coordinator's, and the command is parsed again.
    pub(super) fn request_for(
        &self,
        catalog: &Arc<IndexCatalog>,
    ) -> Result<Arc<SearchRequest>, SearchError> {
        if Arc::ptr_eq(&self.catalog, catalog) {
            return Ok(Arc::clone(&self.request));
        }
        let mut parsed = Self::parse(self.command.clone(), catalog)?;
        parsed.set_loading(self.request.loading);
        if matches!(&self.request.output, RequestOutput::Rows(rows) if rows.sends_input_rows) {
            parsed.send_input_rows();
        }
        Ok(parsed.request)
    }

    /// Chooses the results whose fields the shards load while they rank.
    pub(super) fn set_loading(&mut self, loading: FieldLoading) {
        let request = Arc::make_mut(&mut self.request);
        request.loading = loading;
        if let RequestOutput::Rows(options) = &mut request.output {
            options.set_ranking(loading != FieldLoading::Eager);
        }
    }

    /// The search with the name of its index. An alias might lead to another one by the fetch.
    pub(super) fn without_alias(self: &Arc<Self>) -> Arc<Self> {
        let (args, name) = (self.command.as_args(), &self.request.definition.name[..]);
        if args.get(1) == Some(name) {
            return Arc::clone(self);
        }
        let command = args.iter().take(1).chain([name]).chain(args.iter().skip(2)).collect();
        let (catalog, request) = (Arc::clone(&self.catalog), Arc::clone(&self.request));
        Arc::new(Self { command, catalog, request })
    }

    /// The command for another node, with these arguments after its query.
    fn command_with(&self, marker: &[&[u8]]) -> OwnedArgs {
        let (args, dialect) = (self.command.as_args(), [b'0' + self.request.dialect]);
        let head = args.iter().take(FIRST_OPTION).chain(marker.iter().copied());
        let dialect = DIALECT_MARKER.into_iter().chain([&dialect[..]]);
        let head = head.chain(dialect.filter(|_| self.request.has_local_dialect));
        head.chain(args.iter().skip(FIRST_OPTION)).collect()
    }

    /// The command that starts the search on another node.
    fn encode(&self) -> OwnedArgs {
        let FieldLoading::Deferred { spare } = self.request.loading else {
            return self.command_with(&[]);
        };
        self.command_with(&[&DEFERRED_MARKER[..], &[spare.to_string().as_bytes()]].concat())
    }

    fn decode(command: OwnedArgs, catalog: &Arc<IndexCatalog>) -> Result<Self, SearchError> {
        let args = command.as_args();
        let is_marked =
            args.iter().skip(FIRST_OPTION).take(DEFERRED_MARKER.len()).eq(DEFERRED_MARKER);
        let spare = args.get(FIRST_OPTION + DEFERRED_MARKER.len()).and_then(parse_u64);
        let mut search = Self::parse(command, catalog)?;
        if let Some(spare) = spare.filter(|_| is_marked) {
            search.set_loading(FieldLoading::Deferred { spare: spare as usize });
        }
        Ok(search)
    }

    /// Makes shards send the rows of an aggregation without running any of its stages.
    fn send_input_rows(&mut self) {
        if let RequestOutput::Rows(rows) = &mut Arc::make_mut(&mut self.request).output {
            rows.sends_input_rows = true;
        }
    }
}

/// A request to one shard. Its clones share the large parts.
#[derive(Clone, Debug)]
pub enum ShardRequest {
    /// Starts a task for this search.
    Search(Arc<ParsedSearch>),
    /// Likewise, but the task reports its term statistics and waits for [`Self::Resume`].
    CountTerms(Arc<ParsedSearch>),
    /// Resumes a task after [`Self::CountTerms`].
    Resume {
        /// The ID of the task.
        task: u64,
        /// The term statistics of all shards. Without them, the shard scores with its own.
        stats: Option<Arc<TermStats>>,
    },
    /// Runs the next slice of the task with this ID.
    NextSlice(u64),
    /// Ends the ranking of the task with this ID after a timeout.
    FinishEarly(u64),
    /// Loads the fields of documents that a search has ranked.
    Fetch(DocumentRequest),
    /// Drops the task with this ID. It is never sent to another node.
    Cancel(u64),
    /// Reads the statistics of the index with this name.
    IndexStats(Vec<u8>),
    /// Reads a batch of the tags of a field.
    Tags {
        /// The name of the index.
        index: Vec<u8>,
        /// The name of the field.
        field: Vec<u8>,
        /// The first tag of the batch. Empty for the first batch.
        from: Vec<u8>,
    },
    /// Compares the terms of a query with a batch of the terms of an index.
    SimilarTerms {
        /// The name of the index.
        index: Vec<u8>,
        /// The maximum edit distance.
        distance_max: usize,
        /// The first index term of the batch. Empty for the first batch.
        from: Vec<u8>,
        /// The terms of the query.
        terms: Arc<OwnedArgs>,
    },
    /// Reads a slice of the keys with certain labels.
    Labels(Arc<LabelRequest>),
    /// Takes the next rows of a cursor.
    ReadCursor {
        /// The name of the cursor's index.
        index: Vec<u8>,
        /// The ID of the cursor on its shard.
        cursor: u64,
        /// The number of rows. `None` means the cursor's default.
        count: Option<u64>,
        /// Gets the references of a cursor that holds no rows. Only its own node reads a cursor.
        slot: ReferenceSlot,
    },
    /// Deletes a cursor.
    DeleteCursor {
        /// The name of the cursor's index.
        index: Vec<u8>,
        /// The ID of the cursor on its shard.
        cursor: u64,
    },
}

impl ShardRequest {
    /// Encodes the request as a command that starts with `#search`.
    #[must_use]
    pub fn encode(&self) -> OwnedArgs {
        let command = |parts: &[&[u8]], rest: Args<'_>| -> OwnedArgs {
            [&b"#search"[..]].into_iter().chain(parts.iter().copied()).chain(rest.iter()).collect()
        };
        let fixed = |parts: &[&[u8]]| command(parts, Args::EMPTY);
        let digits = |number: u64| number.to_string().into_bytes();
        match self {
            Self::Search(search) => command(&[b"find"], search.encode().as_args()),
            Self::CountTerms(search) => command(&[b"count"], search.encode().as_args()),
            Self::Resume { task, stats } => {
                let stats = stats.as_deref().map(TermStats::to_bytes).unwrap_or_default();
                fixed(&[b"weigh", &digits(*task), &stats])
            }
            Self::NextSlice(task) => fixed(&[b"more", &digits(*task)]),
            Self::FinishEarly(task) => fixed(&[b"last", &digits(*task)]),
            Self::Cancel(task) => fixed(&[b"cancel", &digits(*task)]),
            Self::Fetch(it) => {
                command(&[b"fetch", it.references()], it.search.command_with(&[]).as_args())
            }
            Self::Labels(it) => command(&[b"labels", &it.from], it.command.as_args()),
            Self::IndexStats(index) => fixed(&[b"facts", index]),
            Self::Tags { index, field, from } if from.is_empty() => fixed(&[b"tags", index, field]),
            Self::Tags { index, field, from } => fixed(&[b"tags", index, field, from]),
            Self::SimilarTerms { index, distance_max, from, terms } => {
                command(&[b"similar", index, &digits(*distance_max as u64), from], terms.as_args())
            }
            Self::ReadCursor { index, cursor, count: None, .. } => {
                fixed(&[b"rows", index, &digits(*cursor)])
            }
            Self::ReadCursor { index, cursor, count: Some(count), .. } => {
                fixed(&[b"rows", index, &digits(*cursor), &digits(*count)])
            }
            Self::DeleteCursor { index, cursor } => fixed(&[b"forget", index, &digits(*cursor)]),
        }
    }

    /// Decodes a `#search` command. A missing name becomes empty, and an invalid ID becomes 0,
    /// which no task or cursor has. So a malformed request fails when it runs.
    ///
    /// # Errors
    /// The encoded response for a search that is invalid with this catalog.
    pub fn decode(args: Args<'_>, catalog: &Arc<IndexCatalog>) -> Result<Self, Vec<u8>> {
        let arg = |at: usize| args.get(at).unwrap_or_default();
        let text = |at: usize| arg(at).to_vec();
        let id = |at: usize| parse_u64(arg(at)).unwrap_or(0);
        let rest = |at: usize| args.iter().skip(at).collect::<OwnedArgs>();
        let search = |at: usize| match ParsedSearch::decode(rest(at), catalog) {
            Ok(search) => Ok(Arc::new(search)),
            Err(error) => Err(encode_error(&error)),
        };
        Ok(match arg(1) {
            b"find" => Self::Search(search(2)?),
            b"count" => Self::CountTerms(search(2)?),
            b"fetch" => Self::Fetch(DocumentRequest::new(&search(3)?, arg(2))),
            b"weigh" => {
                let stats = TermStats::read(&mut WireReader(arg(3)));
                Self::Resume { task: id(2), stats: stats.map(Arc::new) }
            }
            b"more" => Self::NextSlice(id(2)),
            b"last" => Self::FinishEarly(id(2)),
            b"cancel" => Self::Cancel(id(2)),
            b"facts" => Self::IndexStats(text(2)),
            b"tags" => Self::Tags { index: text(2), field: text(3), from: text(4) },
            b"similar" => Self::SimilarTerms {
                index: text(2),
                distance_max: parse_u64(arg(3)).unwrap_or(1) as usize,
                from: text(4),
                terms: Arc::new(rest(5)),
            },
            b"labels" => match LabelRequest::parse(rest(3), DbId(0), text(2)) {
                Ok(request) => Self::Labels(Arc::new(request)),
                Err(error) => return Err(encode_error(&error)),
            },
            b"rows" => Self::ReadCursor {
                index: text(2),
                cursor: id(3),
                count: parse_u64(arg(4)),
                slot: Arc::default(),
            },
            _ => Self::DeleteCursor { index: text(2), cursor: id(3) },
        })
    }

    /// The request for a coordinator that runs all stages of an aggregation itself, as earlier
    /// releases do.
    #[must_use]
    pub fn without_partial_results(mut self) -> Self {
        if let Self::Search(search) | Self::CountTerms(search) = &mut self {
            Arc::make_mut(search).send_input_rows();
        }
        self
    }

    /// Whether the error is from a release without labels, which takes the request for `forget`.
    pub(super) fn is_unknown_to_peer(&self, error: &SearchError) -> bool {
        matches!(self, Self::Labels(_)) && error.to_string() == "ERR Cursor does not exist"
    }

    /// The ID of the task that it continues.
    pub(crate) fn continued_task(&self) -> Option<u64> {
        match self {
            Self::Resume { task, .. } | Self::NextSlice(task) | Self::FinishEarly(task) => {
                Some(*task)
            }
            _ => None,
        }
    }

    /// Whether it must wait while an index is being built.
    pub(super) fn needs_built_indexes(&self) -> bool {
        matches!(
            self,
            Self::Search(_)
                | Self::CountTerms(_)
                | Self::Fetch(_)
                | Self::Tags { .. }
                | Self::SimilarTerms { .. }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(line: &str) -> OwnedArgs {
        line.split(' ').map(str::as_bytes).collect()
    }

    fn joined(request: &ShardRequest) -> String {
        let parts = request.encode().as_args().iter().collect::<Vec<_>>().join(&b' ');
        String::from_utf8(parts).unwrap()
    }

    fn catalog_with(definition: &str) -> Arc<IndexCatalog> {
        let changed = IndexCatalog::default().with_command(split(definition).as_args());
        Arc::new(changed.unwrap().0)
    }

    #[test]
    fn a_search_is_parsed_again_only_for_another_catalog() {
        // The position of an attribute is only valid in the catalog that it was found in.
        let catalog = catalog_with("ft.create i SCHEMA a TAG b TAG");
        let search = ParsedSearch::parse(split("ft.search i @b:{x} DIALECT 2"), &catalog).unwrap();
        assert!(Arc::ptr_eq(&search.request_for(&catalog).unwrap(), &search.request));
        let other = search.request_for(&catalog_with("ft.create i SCHEMA b TAG")).unwrap();
        assert_eq!(other.definition.attributes.len(), 1);
        assert!(search.request_for(&Arc::default()).is_err());
        let unknown = ShardRequest::decode(split("#search find ft.search j *").as_args(), &catalog);
        assert!(unknown.unwrap_err().starts_with(b"!"));
    }

    #[test]
    fn requests_keep_their_encoding() {
        // Other releases send and expect these commands.
        let name = |text: &str| text.as_bytes().to_vec();
        let catalog = catalog_with("ft.create i SCHEMA t TEXT");
        let search = Arc::new(ParsedSearch::parse(split("ft.search i sea"), &catalog).unwrap());
        let tags = |from| ShardRequest::Tags { index: name("i"), field: name("f"), from };
        let rows = |count| ShardRequest::ReadCursor {
            index: name("i"),
            cursor: 7,
            count,
            slot: Arc::default(),
        };
        let terms = Arc::new(split("sea eagle"));
        let similar = ShardRequest::SimilarTerms {
            index: name("i"),
            distance_max: 2,
            from: name("m"),
            terms,
        };
        for (request, line) in [
            (
                ShardRequest::Search(Arc::clone(&search)),
                "#search find ft.search i sea PARAMS 2 #dialect 1",
            ),
            (
                ShardRequest::Fetch(DocumentRequest::new(&search, b"r")),
                "#search fetch r ft.search i sea PARAMS 2 #dialect 1",
            ),
            (ShardRequest::CountTerms(search), "#search count ft.search i sea PARAMS 2 #dialect 1"),
            (ShardRequest::NextSlice(3), "#search more 3"),
            (ShardRequest::FinishEarly(3), "#search last 3"),
            (ShardRequest::Cancel(3), "#search cancel 3"),
            (ShardRequest::IndexStats(name("i")), "#search facts i"),
            (tags(Vec::new()), "#search tags i f"),
            (tags(name("m")), "#search tags i f m"),
            (similar, "#search similar i 2 m sea eagle"),
            (rows(None), "#search rows i 7"),
            (rows(Some(5)), "#search rows i 7 5"),
            (ShardRequest::DeleteCursor { index: name("i"), cursor: 7 }, "#search forget i 7"),
        ] {
            assert_eq!(joined(&request), line);
            assert_eq!(
                joined(&ShardRequest::decode(split(line).as_args(), &catalog).unwrap()),
                line
            );
        }
    }

    #[test]
    fn term_statistics_are_decoded_as_they_were_encoded() {
        // They are the only binary argument.
        let doc_freqs = [(b"sea".to_vec(), 2)].into();
        let sent = TermStats { documents: 9, total_len: 40, doc_freqs, skips_term_weights: false };
        let request = ShardRequest::Resume { task: 3, stats: Some(Arc::new(sent.clone())) };
        assert!(joined(&request).starts_with("#search weigh 3 "));
        let decoded = ShardRequest::decode(request.encode().as_args(), &Arc::default()).unwrap();
        let ShardRequest::Resume { task: 3, stats: Some(stats) } = decoded else { panic!() };
        assert_eq!((stats.documents, stats.total_len), (9, 40));
        assert_eq!(stats.doc_freqs, sent.doc_freqs);
    }
}
