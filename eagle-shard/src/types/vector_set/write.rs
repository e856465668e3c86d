//! The commands that change a vector set. Each changes one element, and perhaps the header.

use eagle_resp::number::parse_u64;

use super::{
    COLLECTION,
    commands::{OpenedSet, open, planned},
    value::{DEGREES, EFFORTS, HEADER_KEY, SetHeader, VectorSet, element_key},
    vector::{BAD_VECTOR, Quantization, parse_vector, project},
};
use crate::{
    call::{Call, is_keyword},
    command::{discard_reply, first_key_at},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    tiering::PlannedValue,
    types::sketch::{CREATED, integer_in},
    value::{EntryRef, large_collection_id},
};

/// A command, which replies and returns its change. The reply is discarded if storing that fails.
type SetUpdate = fn(OpenedSet<'_>, &mut Call<'_>) -> UpdateResult;
type UpdateResult = Result<Option<ElementChange>, Error>;

pub(super) struct ElementChange {
    key: Vec<u8>,
    /// Empty for a removal.
    value: Vec<u8>,
    /// The header, if it changes.
    header: Option<Vec<u8>>,
    ef: usize,
}

/// The arguments of `VADD`.
struct AddRequest<'a> {
    /// That of a new set.
    header: SetHeader,
    components: Vec<f32>,
    name: &'a [u8],
    attributes: Option<&'a [u8]>,
}

impl ElementChange {
    /// Gives an element this vector and attributes, in place of `old_attributes`.
    fn new(
        (old_header, mut header): (Option<SetHeader>, SetHeader),
        name: &[u8],
        old_attributes: &[u8],
        [vector, attributes]: [&[u8]; 2],
    ) -> Self {
        let count = header.attribute_count + usize::from(!attributes.is_empty());
        header.attribute_count = count.saturating_sub(usize::from(!old_attributes.is_empty()));
        Self {
            key: element_key(name),
            value: [vector, attributes].concat(),
            header: (old_header != Some(header)).then(|| header.encode()),
            ef: header.ef,
        }
    }

    fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> + Clone {
        let header = self.header.iter().map(|header| (HEADER_KEY, &header[..]));
        header.chain([(&self.key[..], &self.value[..])])
    }
}

pub(super) fn run(shard: &mut Shard, call: &mut Call<'_>, update: SetUpdate) -> Result<(), Error> {
    let (db, key, reply_start) = (call.db, first_key_at(shard, call, 1)?, call.reply.out.len());
    let found = shard.find(db, key, call.now);
    let set = open(shard, found);
    let Some(change) = update(set, call)? else { return Ok(()) };
    let is_last = set?.is_some_and(|set| set.len() == 1);
    let id = found.and_then(|found| large_collection_id(shard.record(found)));
    let stored = match found.filter(|_| change.value.is_empty()) {
        Some(found) if is_last => {
            shard.remove(db, key, found);
            Ok(())
        }
        _ => shard.update_entries(&COLLECTION, (db, key), found, change.entries()),
    };
    stored.map_err(|error| discard_reply(call, reply_start, error))?;
    shard.notify(db, key, if found.is_some() { KeyEvent::MODIFIED } else { CREATED });
    if let Some(id) = id.filter(|_| !is_last) {
        shard.maintain_graph_after_write(id, change.ef);
    }
    Ok(())
}

pub(super) fn plan(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
    update: SetUpdate,
) -> Result<(), Error> {
    if let Some((change, elements)) = update(planned(value), call)?.zip(value.elements()) {
        let mut changes = elements.changes();
        for (key, value) in change.entries() {
            changes.remove(key);
            if !value.is_empty() {
                changes.insert(key, value);
            }
        }
        changes.finish();
    }
    Ok(())
}

pub(super) fn add(set: OpenedSet<'_>, call: &mut Call<'_>) -> UpdateResult {
    let (request, set) = (AddRequest::parse(call)?, set?);
    let AddRequest { name, attributes, .. } = request;
    let mut header = set.map_or(request.header, |set| set.header);
    header.ef = request.header.ef;
    let vector = match request.into_components(set) {
        Ok(components) => header.quantization.encode(components),
        Err(line) => {
            call.reply.error_line(&line);
            return Ok(None);
        }
    };
    let old = set.and_then(|set| set.get(name)).map(|(_, attributes)| attributes);
    call.reply.boolean(old.is_none());
    let (headers, old) = ((set.map(|set| set.header), header), old.unwrap_or_default());
    Ok(Some(ElementChange::new(headers, name, old, [&vector, attributes.unwrap_or(old)])))
}

pub(super) fn remove(set: OpenedSet<'_>, call: &mut Call<'_>) -> UpdateResult {
    change_existing(set, call, None)
}

pub(super) fn set_attributes(set: OpenedSet<'_>, call: &mut Call<'_>) -> UpdateResult {
    change_existing(set, call, Some(call.arg(3)?))
}

/// Gives an element these attributes, or removes it. Replies whether it existed.
fn change_existing(
    set: OpenedSet<'_>,
    call: &mut Call<'_>,
    attributes: Option<&[u8]>,
) -> UpdateResult {
    let name = call.arg(2)?;
    let change = set?.and_then(|set| {
        let (vector, old) = set.get(name)?;
        let value = attributes.map(|attributes| [vector.0, attributes]).unwrap_or_default();
        Some(ElementChange::new((Some(set.header), set.header), name, old, value))
    });
    call.reply.boolean(change.is_some());
    Ok(change)
}

impl<'a> AddRequest<'a> {
    fn parse(call: &Call<'a>) -> Result<Self, Error> {
        let is_reduced = is_keyword(call.arg(2)?, "REDUCE");
        let (components, at) =
            parse_vector(call.args, if is_reduced { 4 } else { 2 }).ok_or(BAD_VECTOR)?;
        let mut header = SetHeader { dimensions: components.len(), ..SetHeader::DEFAULT };
        if is_reduced {
            let is_allowed = |count: &u64| (1..=components.len() as u64).contains(count);
            header.dimensions =
                parse_u64(call.arg(3)?).filter(is_allowed).ok_or(BAD_VECTOR)? as usize;
            header.input_dimensions = components.len();
        }
        let name = call.args.get(at).ok_or(Error::Arity(call.spec.name))?;
        let (mut attributes, mut options) = (None, call.args.iter().skip(at + 1));
        while let Some(option) = options.next() {
            let is = |keyword| is_keyword(option, keyword);
            if let Some(kind) = Quantization::ALL.into_iter().find(|kind| is(kind.option())) {
                header.quantization = kind;
            } else if !is("CAS") {
                match options.next() {
                    Some(text) if is("EF") => {
                        header.ef = integer_in(text, EFFORTS, "ERR invalid EF")? as usize;
                    }
                    Some(text) if is("M") => {
                        header.degree = integer_in(text, DEGREES, "ERR invalid M")? as usize;
                    }
                    Some(text) if is("SETATTR") => attributes = Some(text),
                    _ => return Err(Error::Message("ERR invalid option after element")),
                }
            }
        }
        Ok(Self { header, components, name, attributes })
    }

    /// The components after any projection, if the request fits the set. The error is a reply.
    fn into_components(self, set: Option<VectorSet<'_>>) -> Result<Vec<f32>, String> {
        let Self { header: asked, components, .. } = self;
        let is_reduced = asked.input_dimensions > 0;
        let Some(set @ VectorSet { header, .. }) = set else {
            return Ok(if is_reduced {
                project(&components, asked.dimensions, None)
            } else {
                components
            });
        };
        let has_projection = header.input_dimensions > 0;
        if asked.quantization != header.quantization {
            Err("ERR asked quantization mismatch with existing vector set".into())
        } else if asked.degree != header.degree {
            Err("ERR asked M value mismatch with existing vector set".into())
        } else if has_projection && is_reduced && asked.dimensions == header.dimensions {
            set.project(&components)
        } else if has_projection || components.len() != header.dimensions {
            Err(set.dimension_mismatch(components.len()))
        } else if is_reduced {
            Err("ERR cannot add projection to existing set without projection".into())
        } else {
            Ok(components)
        }
    }
}
