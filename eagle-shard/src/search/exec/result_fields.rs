//! The fields of a result of `FT.SEARCH`: what `RETURN` selects or the whole document, in the order
//! of Redis, and with *snippets* (the results of `HIGHLIGHT` and `SUMMARIZE`).
//!
//! An *attribute* is an indexed field. Its name in queries may differ from its path in the
//! document.

use std::borrow::Cow;

use crate::{
    search::{
        aggregate::{input::RowLoader, pipeline::ResultRow, row_value::RowValue},
        index::{DocumentIndex, document_source::DocumentSource},
        query::request::{RequestOutput, ResultOptions, SearchRequest},
        text::{highlight::HighlightTerms, tokenizer::TextLanguage},
    },
    shard::Shard,
};

/// The name under which a result returns its key.
const KEY_FIELD: &[u8] = b"__key";

/// Loads the results of a search, or the input rows of an aggregation.
pub(super) struct ResultLoader<'a> {
    request: &'a SearchRequest,
    source: (&'a Shard, &'a DocumentIndex),
    rows: Option<RowLoader<'a>>,
    terms: Option<HighlightTerms>,
    bytes_max: usize,
    /// Whether a result needs more than the index.
    pub(super) reads_documents: bool,
}

impl<'a> ResultLoader<'a> {
    pub(super) fn new(
        request: &'a SearchRequest,
        source: (&'a Shard, &'a DocumentIndex),
        bytes_max: usize,
    ) -> Self {
        let (mut rows, mut terms) = (None, None);
        let reads_documents = match &request.output {
            RequestOutput::Rows(options) => {
                rows.insert(RowLoader::new(request, options, source, bytes_max)).reads_documents()
            }
            RequestOutput::Documents(options) => {
                if !options.snippets.is_plain() {
                    terms = Some(HighlightTerms::new(&request.query, &request.definition));
                }
                options.has_content || options.with_payloads
            }
        };
        Self { request, source, rows, terms, bytes_max, reads_documents }
    }

    /// The payload and the fields of a result. `computed` has the values that the query yields.
    /// `None` if the document is gone.
    pub(super) fn load(&self, doc_id: u32, computed: ResultRow) -> Option<(RowValue, ResultRow)> {
        let Self { request, source: (shard, index), bytes_max, .. } = *self;
        let RequestOutput::Documents(options) = &request.output else {
            return Some((RowValue::Null, self.rows.as_ref()?.row(doc_id, &computed)?));
        };
        let (key, document) = (index.key(doc_id)?, shard.load_document(index, doc_id)?);
        let payload = request.definition.payload_field.as_ref();
        let payload = payload.and_then(|field| document.field(field));
        let payload = payload.map_or(RowValue::Null, |value| RowValue::Text(value.into_owned()));
        let terms = self.terms.as_ref();
        let reader = ResultReader { request, key, document: &document, terms, bytes_max };
        Some((payload, reader.fields(options, computed)))
    }
}

/// Reads the fields of one result.
struct ResultReader<'a> {
    request: &'a SearchRequest,
    key: &'a [u8],
    document: &'a DocumentSource<'a>,
    /// The terms to highlight and to summarize around, if the request has snippets.
    terms: Option<&'a HighlightTerms>,
    /// A request may name a large field any number of times. Beyond this many bytes no more are
    /// read, and the search fails.
    bytes_max: usize,
}

impl ResultReader<'_> {
    /// The fields to return. `distances` are the named vector distances that the query yields.
    fn fields(&self, options: &ResultOptions, distances: ResultRow) -> ResultRow {
        if !options.has_content {
            return ResultRow::default();
        }
        let Some(returned) = &options.return_fields else {
            return self.whole_document(options, distances);
        };
        let (mut row, mut bytes) = (ResultRow::default(), 0);
        for [field, name] in returned {
            let value = match distances.get(field) {
                RowValue::Null if field == KEY_FIELD => Some(RowValue::Text(self.key.to_vec())),
                RowValue::Null => {
                    self.value(field).map(|text| self.rendered(options, [field, name], text))
                }
                distance => Some(distance),
            };
            let Some(value) = value else { continue };
            bytes += value.memory_bytes();
            row.0.push((name.clone(), value));
            if bytes > self.bytes_max {
                break;
            }
        }
        row
    }

    /// The distances, the attribute of `SORTBY`, and then the fields of the document.
    fn whole_document(&self, options: &ResultOptions, mut row: ResultRow) -> ResultRow {
        let definition = &self.request.definition;
        let sorted = self.request.sort_by.as_ref().map(|(name, _)| &name[..]);
        let sorted = sorted.filter(|name| definition.attribute_index(name).is_some());
        if let Some(name) = sorted
            && let Some(text) = self.value(name)
        {
            row.0.push((name.to_vec(), self.rendered(options, [name; 2], text)));
        }
        let leading = row.0.len();
        let hidden =
            [&definition.language_field, &definition.score_field, &definition.payload_field];
        // From `DIALECT 3` on, a JSON path gives the array of all its values.
        let wraps_root = self.document.is_json() && self.request.returns_all_values();
        self.document.for_each_field(|field, text| {
            let is_hidden = hidden.iter().any(|name| name.as_deref() == Some(field));
            if is_hidden || row.0[..leading].iter().any(|(name, _)| name == field) {
                return;
            }
            let text = if wraps_root { [b"[", text, b"]"].concat().into() } else { text.into() };
            row.0.push((field.to_vec(), self.rendered(options, [field; 2], text)));
        });
        row
    }

    /// The value of an attribute, a field or a path.
    fn value(&self, field: &[u8]) -> Option<Cow<'_, [u8]>> {
        let path = self.request.definition.field_path(field);
        match self.request.returns_all_values() {
            true => self.document.all_values(path),
            false => self.document.field(path),
        }
    }

    /// The value with its snippets. `names` are the field's in the document and in the reply.
    fn rendered(
        &self,
        options: &ResultOptions,
        names: [&[u8]; 2],
        text: Cow<'_, [u8]>,
    ) -> RowValue {
        let definition = &self.request.definition;
        let snippet = self.terms.and_then(|terms| {
            let attribute = definition.text_attribute(names[0])?;
            let language =
                definition.language_field.as_ref().and_then(|at| self.document.field(at));
            let language = language.and_then(|name| TextLanguage::from_name(&name));
            let language = language.unwrap_or(definition.language);
            options.snippets.render(attribute, names[1], &text, terms, language)
        });
        RowValue::Text(snippet.unwrap_or_else(|| text.into_owned()))
    }
}
