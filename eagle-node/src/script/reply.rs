//! Converts the value that a script returns to its reply.
//!
//! A table may refer to the same string or table many times, or to itself, so a reply can be far
//! larger than the value. A reply is refused if its tables, with each reference replaced by a copy,
//! would exceed Lua's memory limit. Only large replies are measured for that.

use std::ffi::c_void;

use ahash::AHashMap;
use eagle_resp::Reply;
use mlua::{LuaString, Table, Value};

use super::{engine::MEMORY_BYTES_MAX, errors::is_counted};

/// The maximum nesting of tables in a reply.
const DEPTH_MAX: usize = 100;
/// Lua's memory for a table element, and for an empty table, in bytes.
const ELEMENT_BYTES: usize = 16;
const TABLE_BYTES: usize = 64;
/// The size up to which a reply is written without being measured.
const UNMEASURED_BYTES: usize = 8 << 20;

/// The errors in a script's return value.
#[derive(Debug, Default)]
pub struct ReplyErrors {
    /// How many there are.
    pub count: usize,
    /// The lines of those that are not counted in the stats yet.
    pub uncounted: Vec<Vec<u8>>,
}

/// Writes a script's return value. `is_resp3`: the script has selected RESP3.
pub fn write(value: &Value, is_resp3: bool, reply: &mut Reply<'_>) -> ReplyErrors {
    let (start, errors) = (reply.out.len(), ReplyErrors::default());
    let mut writer =
        ReplyWriter { root: value, is_resp3, reply, errors, remaining: UNMEASURED_BYTES };
    if writer.write(value, 0).is_none() && !writer.reply.is_truncated() {
        writer.reply.out.truncate(start);
        writer.errors = ReplyErrors::default();
        writer.write_error(b"ERR not enough memory for the reply of the script", false);
    }
    writer.errors
}

/// The type of reply that a table represents.
enum TableReply {
    Error(LuaString),
    Status(LuaString),
    Double(f64),
    Map(Table),
    Set(Table),
    BigNumber(LuaString),
    Verbatim { format: LuaString, text: LuaString },
    Array(Table),
}

impl TableReply {
    fn classify(table: &Table) -> Self {
        if let Some(line) = string_field(table, "err") {
            return Self::Error(line);
        }
        if let Some(line) = string_field(table, "ok") {
            return Self::Status(line);
        }
        if let Some(number) = table.raw_get("double").ok().as_ref().and_then(super::values::number)
        {
            return Self::Double(number);
        }
        if let Ok(Value::Table(map)) = table.raw_get("map") {
            return Self::Map(map);
        }
        if let Ok(Value::Table(set)) = table.raw_get("set") {
            return Self::Set(set);
        }
        if let Some(digits) = string_field(table, "big_number") {
            return Self::BigNumber(digits);
        }
        if let Ok(Value::Table(parts)) = table.raw_get("verbatim_string")
            && let Some(text) = string_field(&parts, "string")
            && let Some(format) = string_field(&parts, "format")
        {
            return Self::Verbatim { format, text };
        }
        Self::Array(table.clone())
    }

    /// Its size without its elements.
    fn own_size(&self) -> usize {
        match self {
            Self::Error(text)
            | Self::Status(text)
            | Self::BigNumber(text)
            | Self::Verbatim { text, .. } => TABLE_BYTES + text.as_bytes().len(),
            _ => TABLE_BYTES,
        }
    }

    /// Visits its elements in the order of the reply, until `visit` returns `None`.
    fn visit_elements(&self, mut visit: impl FnMut(&Value) -> Option<()>) -> Option<()> {
        match self {
            Self::Map(map) => {
                pairs(map).try_for_each(|(key, value)| visit(&key).and_then(|()| visit(&value)))
            }
            Self::Set(set) => pairs(set).try_for_each(|(member, _)| visit(&member)),
            Self::Array(array) => elements(array).try_for_each(|element| visit(&element)),
            _ => Some(()),
        }
    }
}

/// A table's string field with this name. Numbers are not coerced.
fn string_field(table: &Table, name: &str) -> Option<LuaString> {
    match table.raw_get::<Value>(name) {
        Ok(Value::String(text)) => Some(text),
        _ => None,
    }
}

fn pairs(table: &Table) -> impl Iterator<Item = (Value, Value)> {
    table.pairs::<Value, Value>().filter_map(Result::ok)
}

/// The elements of an array, up to the first nil.
fn elements(table: &Table) -> impl Iterator<Item = Value> {
    (1..).map_while(|at: i64| table.raw_get::<Value>(at).ok().filter(|item| !item.is_nil()))
}

/// The size of a value, excluding a table's contents.
fn element_size(value: &Value) -> usize {
    match value {
        Value::String(text) => ELEMENT_BYTES + text.as_bytes().len(),
        _ => ELEMENT_BYTES,
    }
}

/// Measures a reply. It visits each table once for each depth at which it occurs.
struct ReplySizer {
    remaining: usize,
    sizes: AHashMap<(*const c_void, usize), usize>,
}

impl ReplySizer {
    /// `None` as soon as the reply is too large.
    fn measure(&mut self, value: &Value, depth: usize) -> Option<()> {
        self.charge(element_size(value))?;
        let Value::Table(table) = value else { return Some(()) };
        if depth >= DEPTH_MAX {
            return self.charge(TABLE_BYTES);
        }
        let key = (table.to_pointer(), depth);
        if let Some(size) = self.sizes.get(&key) {
            return self.charge(*size);
        }
        let (before, reply) = (self.remaining, TableReply::classify(table));
        self.charge(reply.own_size())?;
        reply.visit_elements(|element| self.measure(element, depth + 1))?;
        self.sizes.insert(key, before - self.remaining);
        Some(())
    }

    fn charge(&mut self, size: usize) -> Option<()> {
        self.remaining = self.remaining.checked_sub(size)?;
        Some(())
    }
}

struct ReplyWriter<'w, 'r> {
    root: &'w Value,
    is_resp3: bool,
    reply: &'w mut Reply<'r>,
    errors: ReplyErrors,
    /// The bytes that may still be written before the reply must be measured.
    remaining: usize,
}

impl ReplyWriter<'_, '_> {
    /// `None` if the reply is too large for Lua's limit, or for the client's.
    fn charge(&mut self, size: usize) -> Option<()> {
        if size > self.remaining {
            ReplySizer { remaining: MEMORY_BYTES_MAX, sizes: AHashMap::new() }
                .measure(self.root, 0)?;
            self.remaining = usize::MAX;
        }
        self.remaining -= size;
        (!self.reply.is_truncated()).then_some(())
    }

    fn write(&mut self, value: &Value, depth: usize) -> Option<()> {
        self.charge(element_size(value))?;
        match value {
            Value::String(text) => self.reply.bulk(&text.as_bytes()),
            Value::Integer(integer) => self.reply.integer(*integer),
            Value::Number(number) => self.reply.integer(integer(*number)),
            Value::Boolean(is_true) if self.is_resp3 => self.reply.boolean(*is_true),
            Value::Boolean(true) => self.reply.integer(1),
            Value::Table(_) if depth >= DEPTH_MAX => {
                self.write_error(b"ERR reached lua stack limit", false);
            }
            Value::Table(table) => return self.write_table(table, depth),
            _ => self.reply.null(),
        }
        Some(())
    }

    fn write_table(&mut self, table: &Table, depth: usize) -> Option<()> {
        let kind = TableReply::classify(table);
        self.charge(kind.own_size())?;
        match &kind {
            TableReply::Error(line) => self.write_error(&line.as_bytes(), is_counted(table)),
            TableReply::Status(line) => self.reply.simple(&to_single_line(line)),
            TableReply::Double(number) => self.reply.double(*number),
            TableReply::Map(map) => self.reply.map(pairs(map).count()),
            TableReply::Set(set) => self.reply.set(pairs(set).count()),
            TableReply::BigNumber(digits) => self.reply.big_number(&to_single_line(digits)),
            TableReply::Verbatim { format, text } => {
                // A format has three letters.
                let format: String = (format.as_bytes().iter().chain(b"   ").take(3))
                    .map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { ' ' })
                    .collect();
                self.reply.verbatim(&format, &text.as_bytes());
            }
            TableReply::Array(array) => self.reply.array(elements(array).count()),
        }
        kind.visit_elements(|element| self.write(element, depth + 1))
    }

    fn write_error(&mut self, line: &[u8], is_counted: bool) {
        self.reply.error_bytes(line);
        self.errors.count += 1;
        if !is_counted {
            self.errors.uncounted.push(line.to_vec());
        }
    }
}

/// Truncates a number to an integer. One that is out of range becomes the smallest integer, as in C
/// on x86-64.
fn integer(number: f64) -> i64 {
    let is_in_range = (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&number);
    if is_in_range { number as i64 } else { i64::MIN }
}

fn to_single_line(line: &LuaString) -> String {
    line.to_string_lossy().replace(['\r', '\n'], " ")
}
