//! A shard's part of `FT.AGGREGATE`: builds the rows of matching documents, and runs a *partial
//! pipeline* over them: the stages up to the first `GROUPBY`, `SORTBY` or `LIMIT`. The
//! *coordinator* merges the shards' results, and runs the rest.
//!
//! A *property* is a named value of a row, and an *attribute* is an indexed field. Numbers and
//! `SORTABLE` texts come from the *columns* of the index (arrays by document number), so most
//! groupings and sorts read no document. Each *slice* (bounded step) of a search has its own
//! pipeline, whose result is sent at once.

use std::collections::BTreeSet;

use super::{
    group::NumberColumn,
    options::{AggregateOptions, KEY_PROPERTY},
    pipeline::{AggregatePipeline, PipelineStage, PipelineStep, ResultRow},
    ranking::{REFERENCE_PROPERTY, reference_value},
    row_value::RowValue,
};
use crate::{
    search::{
        error::ExecutionError,
        exec::encoding::WireWriter,
        index::{DocumentIndex, document_source::DocumentSource},
        query::request::{RequestOutput, SearchRequest},
        schema::{FieldType, IndexDefinition},
    },
    shard::Shard,
};

/// The cost of reading a document, in work units (comparisons of numbers).
const DOCUMENT_WORK: usize = 2000;
/// The cost of one value of a row, and of adding a row to a group.
const VALUE_WORK: usize = 20;
/// The cost of one value that goes from a column straight into a group.
const COLUMN_VALUE_WORK: usize = 3;
/// The cost of a byte of an expression.
const EXPRESSION_BYTE_WORK: usize = 5;

/// Where the value of a property comes from.
#[derive(Clone, Copy, Debug)]
enum ValueSource<'a> {
    Key,
    /// The key with the fingerprint of the document.
    Reference,
    /// The distance or score with this name.
    Computed(&'a [u8]),
    Numbers(NumberColumn<'a>),
    /// The sort column of this attribute.
    SortTexts(usize),
    Document {
        path: &'a [u8],
        is_number: bool,
    },
    /// The JSON array of all values of this path, as from `DIALECT 3` on.
    JsonArray(&'a [u8]),
    /// The same for a property that stages read. The row has it twice: stages find the first value
    /// of the path, and [`AggregateOptions::arrange`] replaces that by the array.
    JsonOperand {
        path: &'a [u8],
        is_number: bool,
    },
}

impl ValueSource<'_> {
    fn is_in_document(self) -> bool {
        matches!(self, Self::Document { .. } | Self::JsonArray(_) | Self::JsonOperand { .. })
    }
}

/// Builds the input rows of an aggregation.
pub(crate) struct RowLoader<'a> {
    shard: &'a Shard,
    index: &'a DocumentIndex,
    definition: &'a IndexDefinition,
    properties: Vec<(&'a [u8], ValueSource<'a>)>,
    loads_all: bool,
    /// See [`AggregateOptions::has_fallback_operands`].
    has_fallbacks: bool,
    reads_documents: bool,
    /// The root of a JSON document is wrapped in an array, as from dialect 3 on.
    loads_json_arrays: bool,
    /// A row ends once it exceeds this many bytes, which fails the search.
    bytes_max: usize,
}

/// Overwrites a row, and reuses its allocations.
struct RowWriter<'r> {
    row: &'r mut ResultRow,
    len: usize,
    text_bytes: usize,
}

impl RowWriter<'_> {
    fn next(&mut self, name: &[u8]) -> &mut RowValue {
        match self.row.0.get_mut(self.len) {
            Some((old, _)) if old == name => {}
            Some((old, _)) => name.clone_into(old),
            None => self.row.0.push((name.to_vec(), RowValue::Null)),
        }
        self.len += 1;
        &mut self.row.0[self.len - 1].1
    }

    fn text(&mut self, name: &[u8], text: &[u8]) {
        self.text_bytes += text.len();
        match self.next(name) {
            // A row that is kept must not hold a much larger buffer than its size tells.
            RowValue::Text(old) if old.capacity() <= 2 * text.len() + 16 => text.clone_into(old),
            other => *other = RowValue::Text(text.to_vec()),
        }
    }

    fn field(&mut self, name: &[u8], value: &[u8], is_number: bool) {
        match is_number.then(|| eagle_resp::parse_f64(value.trim_ascii())).flatten() {
            Some(number) => *self.next(name) = RowValue::Number(number),
            None => self.text(name, value),
        }
    }
}

fn is_numeric_path(definition: &IndexDefinition, path: &[u8]) -> bool {
    let mut attributes = definition.attributes.iter();
    attributes.any(|known| known.path == path && matches!(known.kind, FieldType::Numeric))
}

/// The source of a field. `LOAD` gives a text as it was written, not as it is sorted.
fn source_of<'a>(
    definition: &'a IndexDefinition,
    index: &'a DocumentIndex,
    field: &'a [u8],
    is_named_by_load: bool,
) -> ValueSource<'a> {
    if field == KEY_PROPERTY {
        return ValueSource::Key;
    }
    // In a JSON document, a field may be an array or have another type than its column.
    let is_hash = !definition.is_json;
    let column = definition.attribute_index(field).and_then(|at| {
        let attribute = &definition.attributes[at];
        let is_sorted = attribute.is_sortable && !is_named_by_load;
        match attribute.kind {
            FieldType::Numeric if is_sorted || is_hash && attribute.is_indexed => {
                index.number_column(at).map(ValueSource::Numbers)
            }
            FieldType::Text { .. } | FieldType::Tag { .. } if is_sorted && is_hash => {
                Some(ValueSource::SortTexts(at))
            }
            _ => None,
        }
    });
    column.unwrap_or_else(|| {
        let path = definition.field_path(field);
        ValueSource::Document { path, is_number: is_numeric_path(definition, path) }
    })
}

impl SearchRequest {
    /// Its options, if it is an aggregation.
    pub(crate) fn aggregation(&self) -> Option<&AggregateOptions> {
        match &self.output {
            RequestOutput::Rows(options) => Some(options),
            RequestOutput::Documents(_) => None,
        }
    }

    /// The options of an aggregation of which each shard runs a part. That excludes scores and
    /// distances, which may depend on the results of other shards.
    pub(crate) fn partial_aggregation(&self) -> Option<&AggregateOptions> {
        let options = self.aggregation()?;
        let is_plain = self.query.knn.is_none() && options.computed.is_empty();
        (is_plain && !options.sends_input_rows).then_some(options)
    }
}

impl<'a> RowLoader<'a> {
    pub(crate) fn new(
        request: &'a SearchRequest,
        options: &'a AggregateOptions,
        (shard, index): (&'a Shard, &'a DocumentIndex),
        bytes_max: usize,
    ) -> Self {
        let (definition, computed) = (&*request.definition, &options.computed);
        let mut names: BTreeSet<&[u8]> = computed.iter().map(Vec::as_slice).collect();
        let loads_json_arrays = definition.is_json && request.returns_all_values();
        // Stages compute with the first value of a path.
        let stages = options.stages.iter().filter(|_| loads_json_arrays);
        let operands: BTreeSet<&[u8]> =
            stages.clone().flat_map(PipelineStage::input_properties).collect();
        let replaced: BTreeSet<&[u8]> = stages.flat_map(PipelineStage::output_properties).collect();
        let returns_arrays =
            loads_json_arrays && !options.stages.iter().any(PipelineStage::is_group);
        let mut properties = Vec::new();
        for (at, [field, name]) in options.load_fields.iter().enumerate() {
            let is_named = at < options.named_by_load || options.loads_all && !definition.is_json;
            let source = match source_of(definition, index, field, is_named) {
                _ if computed.contains(field) => ValueSource::Computed(field),
                ValueSource::Document { path, .. }
                    if loads_json_arrays && !operands.contains(&name[..]) =>
                {
                    ValueSource::JsonArray(path)
                }
                ValueSource::Document { path, is_number }
                    if returns_arrays && !replaced.contains(&name[..]) =>
                {
                    ValueSource::JsonOperand { path, is_number }
                }
                source => source,
            };
            if names.insert(name) {
                properties.push((&name[..], source));
            }
        }
        if let Some(ranking) = &options.ranking {
            properties.retain(|(name, _)| ranking.inputs.contains(*name));
            properties.push((REFERENCE_PROPERTY, ValueSource::Reference));
        }
        let has_fallbacks = options.has_fallback_operands(definition);
        let loads_all = options.loads_all && (options.ranking.is_none() || has_fallbacks);
        Self {
            shard,
            index,
            definition,
            loads_all,
            has_fallbacks,
            reads_documents: loads_all || properties.iter().any(|(_, from)| from.is_in_document()),
            loads_json_arrays,
            properties,
            bytes_max,
        }
    }

    /// Whether a row needs more than the index.
    pub(crate) fn reads_documents(&self) -> bool {
        self.reads_documents
    }

    /// The row of a document, with its distances and score. `None` if the document is gone.
    pub(crate) fn row(&self, document: u32, computed: &ResultRow) -> Option<ResultRow> {
        let mut row = ResultRow::default();
        self.load(document, computed, &mut row).map(|_| row)
    }

    /// Overwrites a row with that of a document. Returns the work done.
    fn load(&self, document: u32, computed: &ResultRow, row: &mut ResultRow) -> Option<usize> {
        let source = match self.reads_documents {
            true => Some(self.shard.load_document(self.index, document)?),
            false => None,
        };
        let mut writer = RowWriter { row, len: 0, text_bytes: 0 };
        computed.0.iter().for_each(|(name, value)| *writer.next(name) = value.clone());
        for (name, from) in &self.properties {
            if writer.text_bytes <= self.bytes_max {
                self.load_value(name, *from, (document, source.as_ref()), computed, &mut writer);
            }
        }
        if let Some(source) = source.as_ref().filter(|_| self.loads_all) {
            let named = writer.len;
            source.for_each_field(|field, value| {
                match writer.row.0[..named].iter().any(|(name, _)| name == field) {
                    true => {}
                    false if self.loads_json_arrays => {
                        writer.text(field, &[b"[", value, b"]"].concat());
                    }
                    false => writer.field(field, value, is_numeric_path(self.definition, field)),
                }
            });
        }
        writer.row.0.truncate(writer.len);
        let document_work = if self.reads_documents { DOCUMENT_WORK } else { 0 };
        Some(document_work + VALUE_WORK * (1 + writer.len) + writer.text_bytes / 2)
    }

    /// Adds a property to a row, if the document has a value for it.
    fn load_value(
        &self,
        name: &[u8],
        from: ValueSource<'_>,
        (document, source): (u32, Option<&DocumentSource<'_>>),
        computed: &ResultRow,
        writer: &mut RowWriter<'_>,
    ) -> Option<()> {
        match from {
            ValueSource::Key => writer.text(name, self.index.key(document)?),
            ValueSource::Reference => {
                let key = self.index.key(document)?;
                *writer.next(name) = reference_value(key, self.index.doc_fingerprint(document));
            }
            ValueSource::Computed(field) => {
                let value = computed.find(field)?;
                *writer.next(name) = value.clone();
            }
            ValueSource::Numbers(column) => {
                let number = column.get(document as usize).filter(|number| !number.is_nan())?;
                *writer.next(name) = RowValue::Number(*number);
            }
            ValueSource::SortTexts(at) => writer.text(name, self.index.sort_text(at, document)?),
            ValueSource::Document { path, is_number } => {
                writer.field(name, &source?.field(path)?, is_number);
            }
            ValueSource::JsonArray(path) => writer.text(name, &source?.all_values(path)?),
            ValueSource::JsonOperand { path, is_number } => {
                let array = source?.all_values(path)?;
                match source?.field(path) {
                    Some(first) => writer.field(name, &first, is_number),
                    None => *writer.next(name) = RowValue::Null,
                }
                writer.text(name, &array);
            }
        }
        Some(())
    }

    fn source(&self, name: &[u8]) -> Option<(&'a [u8], ValueSource<'a>)> {
        self.properties.iter().find(|(known, _)| *known == name).copied()
    }

    fn number_column(&self, name: &[u8]) -> Option<NumberColumn<'a>> {
        match self.source(name)? {
            (_, ValueSource::Numbers(column)) => Some(column),
            _ => None,
        }
    }

    /// A loader of only these properties, if they need no document.
    fn only_columns<'n>(&self, names: impl Iterator<Item = &'n Vec<u8>>) -> Option<Self> {
        let in_column =
            |name: &Vec<u8>| self.source(name).filter(|(_, source)| !source.is_in_document());
        let properties = names.map(in_column).collect::<Option<_>>()?;
        Some(Self { properties, loads_all: false, reads_documents: false, ..*self })
    }
}

/// How documents get into the first step of a pipeline.
enum InputPlan<'a> {
    Rows,
    /// A `GROUPBY` reads the column of its key, if it has one, and a column for each reducer.
    Columns(Option<NumberColumn<'a>>, Vec<NumberColumn<'a>>),
    /// A `SORTBY` or `LIMIT` sees the sort keys first, and gets only the rows that it would keep.
    SortKeysFirst(RowLoader<'a>),
}

impl<'a> InputPlan<'a> {
    fn choose(loader: &RowLoader<'a>, first_step: &PipelineStep) -> Option<Self> {
        match first_step {
            _ if loader.has_fallbacks => None,
            PipelineStep::Group(table) if table.by.len() <= 1 => {
                let key = match table.by.first() {
                    Some(name) => Some(loader.number_column(name)?),
                    None => None,
                };
                let inputs = table.reducers.iter().map(|reducer| match &reducer.property {
                    Some(name) => loader.number_column(name).filter(|_| reducer.takes_numbers()),
                    None => Some(&[][..]),
                });
                Some(Self::Columns(key, inputs.collect::<Option<_>>()?))
            }
            PipelineStep::Top(top) if loader.reads_documents || top.keys.is_empty() => {
                loader.only_columns(top.keys.iter().map(|(name, _)| name)).map(Self::SortKeysFirst)
            }
            _ => None,
        }
    }
}

/// One slice of an aggregation on a shard.
pub(crate) struct PartialAggregation<'a> {
    loader: RowLoader<'a>,
    plan: InputPlan<'a>,
    pipeline: AggregatePipeline,
    /// While documents may be on the disk: the same pipeline over the sort keys of all rows, also
    /// of those that wait. It rejects rows that are not worth reading.
    sort_keys: Option<AggregatePipeline>,
    /// The work of the expressions for one row.
    expression_work: usize,
    row: ResultRow,
}

impl<'a> PartialAggregation<'a> {
    /// The seed is for `RANDOM_SAMPLE`.
    pub(crate) fn new(loader: RowLoader<'a>, options: &AggregateOptions, seed: u64) -> Self {
        let stages = options.match_stages();
        let new_pipeline = || AggregatePipeline::partial(stages, loader.bytes_max, seed);
        let mut pipeline = new_pipeline();
        let plan = pipeline.first_step().and_then(|step| InputPlan::choose(&loader, step));
        let before_group = stages.iter().take_while(|stage| !stage.is_group());
        let expression_len: usize = before_group.map(PipelineStage::expression_len).sum();
        let may_wait = loader.reads_documents && loader.shard.has_cold_data();
        Self {
            sort_keys: may_wait.then(new_pipeline),
            loader,
            plan: plan.unwrap_or(InputPlan::Rows),
            pipeline,
            expression_work: EXPRESSION_BYTE_WORK * expression_len,
            row: ResultRow::default(),
        }
    }

    /// The number of documents to add at once. Any row may be large, or expensive to compute.
    pub(crate) fn batch_len(&self) -> usize {
        if matches!(self.plan, InputPlan::Columns(..)) { 256 } else { 8 }
    }

    /// Adds matching documents. One that is on the disk goes to `cold` instead, as do all after it,
    /// so that rows keep their order. Returns the work done, including that of sending the result.
    pub(crate) fn add(&mut self, documents: &[u32], cold: &mut Vec<u32>) -> usize {
        if self.pipeline.error.is_some() {
            return DOCUMENT_WORK * documents.len();
        }
        let (bytes, updates) = (self.pipeline.memory_bytes(), self.pipeline.group_updates());
        let work = match (&self.plan, self.pipeline.first_step()) {
            (InputPlan::Columns(key, inputs), Some(PipelineStep::Group(table))) => {
                table.add_columns(documents, *key, inputs);
                self.pipeline.check_memory();
                COLUMN_VALUE_WORK * documents.len() * (1 + inputs.len())
            }
            _ => documents.iter().map(|document| self.add_row(*document, cold)).sum(),
        };
        work + VALUE_WORK * (self.pipeline.group_updates() - updates)
            + self.pipeline.memory_bytes().saturating_sub(bytes) / 2
    }

    fn add_row(&mut self, document: u32, cold: &mut Vec<u32>) -> usize {
        let no_properties = ResultRow::default();
        if let InputPlan::SortKeysFirst(keys) = &self.plan
            && let Some(PipelineStep::Top(top)) =
                self.sort_keys.as_mut().unwrap_or(&mut self.pipeline).first_step()
            && let Some(work) = keys.load(document, &no_properties, &mut self.row)
        {
            if !top.accepts(&self.row) {
                self.pipeline.total += 1;
                return work;
            }
            self.sort_keys.iter_mut().for_each(|keys| keys.push_borrowed(&mut self.row));
        }
        let RowLoader { shard, index, reads_documents, .. } = self.loader;
        if reads_documents && (!cold.is_empty() || shard.is_document_cold(index, document)) {
            cold.push(document);
            return DOCUMENT_WORK;
        }
        let Some(work) = self.loader.load(document, &no_properties, &mut self.row) else {
            return DOCUMENT_WORK;
        };
        // The loader has cut such a row short.
        if work > self.loader.bytes_max / 2 && self.row.content_bytes() > self.loader.bytes_max {
            self.pipeline.error.get_or_insert(ExecutionError::OutOfMemory);
        }
        self.pipeline.push_borrowed(&mut self.row);
        work + self.expression_work
    }

    /// Writes the result for the coordinator's pipeline.
    pub(crate) fn write(mut self, wire: &mut WireWriter) -> Result<(), ExecutionError> {
        self.pipeline.error.take().map_or(Ok(()), Err)?;
        self.pipeline.write_partial(wire);
        Ok(())
    }
}
