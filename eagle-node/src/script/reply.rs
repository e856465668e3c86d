//! Converts the value that a script returns to its reply.
//!
//! A table may refer to the same string or table many times, or to itself, so a reply can be far
//! larger than the value. A reply is refused if its tables, with each reference replaced by a copy,
//! would exceed Lua's memory limit. Only large replies are measured for that.

use std::ffi::c_void;

use ahash::AHashMap;
use eagle_resp::Reply;

use super::{
    engine::MEMORY_BYTES_MAX,
    errors::IS_COUNTED_FIELD,
    stack::{LuaStack, StackIndex, StackValue},
    values::truncate,
};

/// The fields that give a table a meaning. The engine keeps these names at the bottom of its stack,
/// so that a lookup need not hash them.
pub(super) const FIELD_NAMES: [&str; 10] = [
    "err",
    "ok",
    "double",
    "map",
    "set",
    "big_number",
    "verbatim_string",
    "string",
    "format",
    IS_COUNTED_FIELD,
];

/// The stack indexes of [`FIELD_NAMES`].
#[derive(Clone, Copy)]
enum ReplyField {
    Error = 1,
    Status,
    Double,
    Map,
    Set,
    BigNumber,
    Verbatim,
    VerbatimText,
    VerbatimFormat,
    IsCounted,
}

/// The stack space for one level of a reply.
const VALUES_PER_LEVEL: StackIndex = 6;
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

/// Writes the return value at the top of the stack, and may leave more values there. `is_resp3`:
/// the script has selected RESP3.
pub(super) fn write(stack: &LuaStack, is_resp3: bool, reply: &mut Reply<'_>) -> ReplyErrors {
    let (root, start, errors) = (stack.top(), reply.out.len(), ReplyErrors::default());
    let mut writer =
        ReplyWriter { stack, root, is_resp3, reply, errors, remaining: UNMEASURED_BYTES };
    if writer.write(root, 0).is_none() && !writer.reply.is_truncated() {
        writer.reply.out.truncate(start);
        writer.errors = ReplyErrors::default();
        writer.write_error(b"ERR not enough memory for the reply of the script", false);
    }
    writer.errors
}

/// The type of reply that a table represents.
#[derive(Clone, Copy)]
enum TableReply {
    Error(StackIndex),
    Status(StackIndex),
    Double(f64),
    Map(StackIndex),
    Set(StackIndex),
    BigNumber(StackIndex),
    Verbatim { format: StackIndex, text: StackIndex },
    Array(StackIndex),
}

impl TableReply {
    /// Classifies a table, and may leave values on the stack. `None` if there is no room for them.
    fn classify(stack: &LuaStack, table: StackIndex) -> Option<Self> {
        use ReplyField as Field;
        stack.reserve(VALUES_PER_LEVEL).then_some(())?;
        for field in [
            Field::Error,
            Field::Status,
            Field::Double,
            Field::BigNumber,
            Field::Verbatim,
            Field::Map,
            Field::Set,
        ] {
            match (field, push_field(stack, table, field)) {
                (Field::Error, StackValue::Text) => return Some(Self::Error(stack.top())),
                (Field::Status, StackValue::Text) => return Some(Self::Status(stack.top())),
                (Field::Double, StackValue::Number(number)) => return Some(Self::Double(number)),
                (Field::Map, StackValue::Table) => return Some(Self::Map(stack.top())),
                (Field::Set, StackValue::Table) => return Some(Self::Set(stack.top())),
                (Field::BigNumber, StackValue::Text) => return Some(Self::BigNumber(stack.top())),
                (Field::Verbatim, StackValue::Table) => {
                    let parts = stack.top();
                    if let StackValue::Text = push_field(stack, parts, Field::VerbatimText)
                        && let StackValue::Text = push_field(stack, parts, Field::VerbatimFormat)
                    {
                        return Some(Self::Verbatim { text: parts + 1, format: parts + 2 });
                    }
                    stack.set_top(parts - 1);
                }
                _ => stack.pop(),
            }
        }
        Some(Self::Array(table))
    }

    /// Its size without its elements.
    fn own_size(self, stack: &LuaStack) -> usize {
        match self {
            Self::Error(text)
            | Self::Status(text)
            | Self::BigNumber(text)
            | Self::Verbatim { text, .. } => TABLE_BYTES + stack.len_of(text),
            _ => TABLE_BYTES,
        }
    }

    /// Visits its elements in the order of the reply, until `visit` returns `None`. An array ends
    /// at its first nil.
    fn visit_elements(
        self,
        stack: &LuaStack,
        mut visit: impl FnMut(StackIndex) -> Option<()>,
    ) -> Option<()> {
        let first_free = stack.top() + 1;
        match self {
            Self::Map(table) | Self::Set(table) => {
                stack.push_nil();
                while stack.next_entry(table) {
                    visit(first_free)?;
                    if matches!(self, Self::Map(_)) {
                        visit(first_free + 1)?;
                    }
                    stack.pop();
                }
            }
            Self::Array(table) => {
                for index in 1.. {
                    stack.push_element(table, index);
                    let is_end = stack.is_nil(first_free);
                    if !is_end {
                        visit(first_free)?;
                    }
                    stack.pop();
                    if is_end {
                        break;
                    }
                }
            }
            _ => {}
        }
        Some(())
    }
}

fn push_field(stack: &LuaStack, table: StackIndex, field: ReplyField) -> StackValue {
    stack.push_copy(field as StackIndex);
    stack.look_up(table);
    stack.get(-1)
}

/// The size of a value, excluding a table's contents.
fn element_size(stack: &LuaStack, at: StackIndex, value: StackValue) -> usize {
    match value {
        StackValue::Text => ELEMENT_BYTES + stack.len_of(at),
        _ => ELEMENT_BYTES,
    }
}

/// Measures a reply. It visits each table once for each depth at which it occurs.
struct ReplySizer<'s> {
    stack: &'s LuaStack,
    remaining: usize,
    sizes: AHashMap<(*const c_void, usize), usize>,
}

impl ReplySizer<'_> {
    /// `None` as soon as the reply is too large.
    fn measure(&mut self, at: StackIndex, depth: usize) -> Option<()> {
        let stack = self.stack;
        let value = stack.get(at);
        self.charge(element_size(stack, at, value))?;
        let StackValue::Table = value else { return Some(()) };
        if depth >= DEPTH_MAX {
            return self.charge(TABLE_BYTES);
        }
        let key = (stack.address(at), depth);
        if let Some(size) = self.sizes.get(&key) {
            return self.charge(*size);
        }
        let (before, top) = (self.remaining, stack.top());
        let reply = TableReply::classify(stack, at)?;
        self.charge(reply.own_size(stack))?;
        reply.visit_elements(stack, |element| self.measure(element, depth + 1))?;
        stack.set_top(top);
        self.sizes.insert(key, before - self.remaining);
        Some(())
    }

    fn charge(&mut self, size: usize) -> Option<()> {
        self.remaining = self.remaining.checked_sub(size)?;
        Some(())
    }
}

struct ReplyWriter<'w, 'r> {
    stack: &'w LuaStack,
    root: StackIndex,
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
            ReplySizer { stack: self.stack, remaining: MEMORY_BYTES_MAX, sizes: AHashMap::new() }
                .measure(self.root, 0)?;
            self.remaining = usize::MAX;
        }
        self.remaining -= size;
        (!self.reply.is_truncated()).then_some(())
    }

    fn write(&mut self, at: StackIndex, depth: usize) -> Option<()> {
        let stack = self.stack;
        let value = stack.get(at);
        self.charge(element_size(stack, at, value))?;
        match value {
            StackValue::Text => stack.with_text(at, |text| self.reply.bulk(text)),
            StackValue::Number(number) => self.reply.integer(truncate(number)),
            StackValue::Boolean(is_true) if self.is_resp3 => self.reply.boolean(is_true),
            StackValue::Boolean(true) => self.reply.integer(1),
            StackValue::Table if depth >= DEPTH_MAX => {
                self.write_error(b"ERR reached lua stack limit", false);
            }
            StackValue::Table => return self.write_table(at, depth),
            _ => self.reply.null(),
        }
        Some(())
    }

    fn write_table(&mut self, table: StackIndex, depth: usize) -> Option<()> {
        let (stack, top) = (self.stack, self.stack.top());
        let kind = TableReply::classify(stack, table)?;
        self.charge(kind.own_size(stack))?;
        match kind {
            TableReply::Error(line) => {
                push_field(stack, table, ReplyField::IsCounted);
                stack.with_text(line, |line| self.write_error(line, stack.is_true(-1)));
            }
            TableReply::Status(line) => stack.with_text(line, |line| match line {
                b"OK" => self.reply.ok(),
                _ => self.reply.simple(&to_single_line(line)),
            }),
            TableReply::Double(number) => self.reply.double(number),
            TableReply::Map(map) => self.reply.map(stack.count_entries(map)),
            TableReply::Set(set) => self.reply.set(stack.count_entries(set)),
            TableReply::BigNumber(digits) => {
                self.reply.big_number(&stack.with_text(digits, to_single_line));
            }
            TableReply::Verbatim { format, text } => {
                // A format has three letters.
                let format: String = stack.with_text(format, |format| {
                    (format.iter().chain(b"   ").take(3))
                        .map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { ' ' })
                        .collect()
                });
                stack.with_text(text, |text| self.reply.verbatim(&format, text));
            }
            TableReply::Array(_) => {
                let mut len = 0;
                kind.visit_elements(stack, |_| {
                    len += 1;
                    Some(())
                });
                self.reply.array(len);
            }
        }
        kind.visit_elements(stack, |element| self.write(element, depth + 1))?;
        stack.set_top(top);
        Some(())
    }

    fn write_error(&mut self, line: &[u8], is_counted: bool) {
        self.reply.error_bytes(line);
        self.errors.count += 1;
        if !is_counted {
            self.errors.uncounted.push(line.to_vec());
        }
    }
}

fn to_single_line(line: &[u8]) -> String {
    String::from_utf8_lossy(line).replace(['\r', '\n'], " ")
}
