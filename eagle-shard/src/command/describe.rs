//! Writes the replies of `COMMAND INFO` and `COMMAND DOCS` from a command's spec.
//!
//! Everything comes from the spec, except the ACL categories that are derived from flags. Field
//! order and types match Redis 7.2.
//! Flag names are the lower-case names of the `bitflags` constants.
//!
//! `KeySpec::last` is either an index or a marker for how the keys are found: `AFTER_NUMKEYS` (a
//! count precedes them), `STREAMS` (they follow that keyword), `AFTER_KEYWORD` (the key is the
//! value of an option such as `STORE`), or `MIGRATE`.

use eagle_resp::Reply;

use super::syntax::{self, ArgKind, ArgSyntax};
use crate::spec::{AclCategories, CommandFlags, CommandSpec, DataType, KeyFlags, KeySpec};

/// Writes the `COMMAND INFO` entry of one command.
pub fn write_info(spec: &CommandSpec, reply: &mut Reply<'_>) {
    reply.array(10);
    reply.bulk(spec.name.as_bytes());
    reply.integer(i64::from(spec.arity));
    reply.set(spec.flags.iter_names().count());
    for (name, _) in spec.flags.iter_names() {
        reply.simple(&name.to_ascii_lowercase());
    }
    let keys = if spec.shard_channels.is_empty() { spec.keys } else { spec.shard_channels };
    let (first, last, step) = key_range(keys);
    reply.integer(first);
    reply.integer(last);
    reply.integer(step);
    let categories = categories(spec);
    reply.set(categories.len());
    for category in categories {
        reply.simple(&format!("@{category}"));
    }
    reply.set(spec.tips.len());
    for tip in spec.tips {
        reply.bulk(tip.as_bytes());
    }
    reply.set(keys.len());
    for keys in keys {
        write_key_spec(keys, reply);
    }
    if spec.subcommands.is_empty() {
        return reply.set(0);
    }
    reply.array(spec.subcommands.len());
    for subcommand in spec.subcommands {
        write_info(subcommand, reply);
    }
}

/// Writes the `COMMAND DOCS` entry of one command: its name and a map of its fields, as one pair of
/// the outer map.
pub fn write_docs(spec: &CommandSpec, reply: &mut Reply<'_>) {
    let arguments = syntax::parse(spec.syntax);
    let has = [
        !spec.complexity.is_empty(),
        !spec.history.is_empty(),
        !arguments.is_empty(),
        !spec.subcommands.is_empty(),
    ];
    let flags = [(spec.deprecated.is_some(), "deprecated"), (spec.is_internal, "syscmd")];
    let flags: Vec<&str> = flags.into_iter().filter(|(is, _)| *is).map(|(_, flag)| flag).collect();
    let deprecated = usize::from(!flags.is_empty()) + if spec.deprecated.is_some() { 2 } else { 0 };
    reply.bulk(spec.name.as_bytes());
    reply.map(3 + deprecated + has.iter().filter(|&&has| has).count());
    write_text_field("summary", spec.summary, reply);
    write_text_field("since", spec.since, reply);
    write_text_field("group", spec.group.name(), reply);
    if !spec.complexity.is_empty() {
        write_text_field("complexity", spec.complexity, reply);
    }
    if !flags.is_empty() {
        reply.bulk(b"doc_flags");
        reply.set(flags.len());
        flags.iter().for_each(|flag| reply.simple(flag));
    }
    if let Some(deprecated) = spec.deprecated {
        write_text_field("deprecated_since", deprecated.since, reply);
        write_text_field("replaced_by", deprecated.replaced_by, reply);
    }
    if !spec.history.is_empty() {
        reply.bulk(b"history");
        reply.set(spec.history.len());
        for (version, change) in spec.history {
            reply.array(2);
            write_text_field(version, change, reply);
        }
    }
    if !arguments.is_empty() {
        reply.bulk(b"arguments");
        let mut keys = KeySpecCursor::new(spec);
        write_arguments(&arguments, &mut keys, reply);
    }
    if !spec.subcommands.is_empty() {
        reply.bulk(b"subcommands");
        reply.map(spec.subcommands.len());
        for subcommand in spec.subcommands {
            write_docs(subcommand, reply);
        }
    }
}

/// The ACL categories of a command, without `@`, in Redis' order.
#[must_use]
pub fn categories(spec: &CommandSpec) -> Vec<&'static str> {
    let has = |flag: CommandFlags| spec.flags.contains(flag);
    let own = |category: AclCategories| spec.categories.contains(category);
    let is_fast = has(CommandFlags::FAST) || own(AclCategories::FAST);
    let skips_read_category =
        spec.categories.intersects(AclCategories::SCRIPTING | AclCategories::NOT_IN_READ);
    let data_type = DataType::of_group(spec.group);
    let category = data_type.map_or("", |data_type| data_type.acl_category);
    let all = [
        ("keyspace", own(AclCategories::KEYSPACE)),
        ("read", has(CommandFlags::READONLY) && !skips_read_category),
        ("write", has(CommandFlags::WRITE)),
        ("set", own(AclCategories::SET)),
        ("sortedset", own(AclCategories::SORTEDSET)),
        ("list", own(AclCategories::LIST)),
        ("hash", own(AclCategories::HASH)),
        ("string", own(AclCategories::STRING)),
        (category, data_type.and_then(DataType::native).is_some()),
        ("bitmap", own(AclCategories::BITMAP)),
        ("hyperloglog", own(AclCategories::HYPERLOGLOG)),
        ("geo", own(AclCategories::GEO)),
        ("stream", own(AclCategories::STREAM)),
        ("pubsub", has(CommandFlags::PUBSUB)),
        ("admin", has(CommandFlags::ADMIN) || own(AclCategories::ADMIN)),
        ("fast", is_fast),
        ("slow", !is_fast),
        ("blocking", has(CommandFlags::BLOCKING)),
        ("dangerous", has(CommandFlags::ADMIN) || own(AclCategories::DANGEROUS)),
        ("connection", own(AclCategories::CONNECTION)),
        ("transaction", own(AclCategories::TRANSACTION)),
        ("scripting", own(AclCategories::SCRIPTING)),
        ("search", own(AclCategories::SEARCH)),
        (category, data_type.and_then(DataType::module).is_some()),
    ];
    all.into_iter().filter(|(_, is)| *is).map(|(name, _)| name).collect()
}

/// The legacy first key, last key and step of `COMMAND INFO`, for clients that do not know key
/// specs. Several ranges are merged into one that spans them.
fn key_range(keys: &[KeySpec]) -> (i64, i64, i64) {
    let ranges = keys.iter().filter(|range| {
        ![KeySpec::AFTER_NUMKEYS, KeySpec::STREAMS, KeySpec::AFTER_KEYWORD].contains(&range.last)
    });
    let Some(first) = ranges.clone().map(|range| range.first).min() else {
        return (0, 0, 0);
    };
    let last = |range: &KeySpec| match range.last {
        KeySpec::MIGRATE => i64::from(range.first),
        from_end @ ..0 => i64::from(from_end),
        from_first => i64::from(range.first) + i64::from(from_first),
    };
    // A negative index counts from the end, so it comes after any other.
    let last = ranges.map(last).max_by_key(|last| (*last < 0, *last)).unwrap_or(0);
    (i64::from(first), last, i64::from(keys[0].step))
}

/// Writes the access flags of a key, as `COMMAND INFO` and `COMMAND GETKEYSANDFLAGS` name them.
pub fn write_key_flags(flags: KeyFlags, reply: &mut Reply<'_>) {
    let kinds = KeyFlags::RO | KeyFlags::RW | KeyFlags::OW | KeyFlags::RM;
    reply.set(flags.iter_names().count());
    for (name, flag) in flags.iter_names() {
        match flag {
            KeyFlags::VARIABLE => reply.simple("variable_flags"),
            kind if kinds.contains(kind) => reply.simple(name),
            _ => reply.simple(&name.to_ascii_lowercase()),
        }
    }
}

fn write_key_spec(keys: &KeySpec, reply: &mut Reply<'_>) {
    reply.map(if keys.notes.is_empty() { 3 } else { 4 });
    if !keys.notes.is_empty() {
        write_text_field("notes", keys.notes, reply);
    }
    reply.bulk(b"flags");
    write_key_flags(keys.access, reply);
    reply.bulk(b"begin_search");
    reply.map(2);
    if keys.last == KeySpec::AFTER_KEYWORD && !keys.notes.is_empty() {
        // Redis reports the position of such a key as unknown.
        write_text_field("type", "unknown", reply);
        reply.bulk(b"spec");
        reply.map(0);
        reply.bulk(b"find_keys");
        reply.map(2);
        write_text_field("type", "unknown", reply);
        reply.bulk(b"spec");
        return reply.map(0);
    }
    if [KeySpec::STREAMS, KeySpec::AFTER_KEYWORD].contains(&keys.last) {
        let is_option = keys.last == KeySpec::AFTER_KEYWORD;
        write_text_field("type", "keyword", reply);
        reply.bulk(b"spec");
        reply.map(2);
        write_text_field("keyword", if is_option { keys.option } else { "STREAMS" }, reply);
        write_integer_field("startfrom", i64::from(keys.first), reply);
        let (last, limit) = if is_option { (0, 0) } else { (-1, 2) };
        return write_find_keys(last, keys.step, limit, reply);
    }
    write_text_field("type", "index", reply);
    let is_counted = keys.last == KeySpec::AFTER_NUMKEYS;
    reply.bulk(b"spec");
    reply.map(1);
    write_integer_field("index", i64::from(keys.first) - i64::from(is_counted), reply);
    if is_counted {
        reply.bulk(b"find_keys");
        reply.map(2);
        write_text_field("type", "keynum", reply);
        reply.bulk(b"spec");
        reply.map(3);
        write_integer_field("keynumidx", 0, reply);
        write_integer_field("firstkey", 1, reply);
        return write_integer_field("keystep", i64::from(keys.step), reply);
    }
    let last = if keys.last == KeySpec::MIGRATE { 0 } else { keys.last };
    write_find_keys(last, keys.step, 0, reply);
}

/// Writes a `find_keys` range. A limit of 2 means half of the arguments.
fn write_find_keys(last: i8, step: u8, limit: i64, reply: &mut Reply<'_>) {
    reply.bulk(b"find_keys");
    reply.map(2);
    write_text_field("type", "range", reply);
    reply.bulk(b"spec");
    reply.map(3);
    write_integer_field("lastkey", i64::from(last), reply);
    write_integer_field("keystep", i64::from(step), reply);
    write_integer_field("limit", limit, reply);
}

/// Maps each key argument to its key spec, visiting the arguments in order.
struct KeySpecCursor<'a> {
    spec: &'a CommandSpec,
    /// The index of the next argument in a request, valid while no earlier argument is optional.
    position: usize,
}

impl<'a> KeySpecCursor<'a> {
    fn new(spec: &'a CommandSpec) -> Self {
        // Starts after the command name, which is two arguments for a subcommand.
        let position = spec.name.split('|').count();
        Self { spec, position }
    }

    /// The index of the key spec for the key at the current position, or for the value of an
    /// option.
    fn index(&self, option: Option<&str>) -> Option<i64> {
        let is_match = |range: &KeySpec| match range.last {
            KeySpec::AFTER_KEYWORD => option == Some(range.option),
            _ => option.is_none() && usize::from(range.first) <= self.position,
        };
        let found = self.spec.keys.iter().rposition(is_match)?;
        i64::try_from(found).ok()
    }
}

impl KeySpecCursor<'_> {
    /// The index of the key spec for keys that a pattern derives from elements.
    fn derived_index(&self) -> Option<i64> {
        let found = self.spec.keys.iter().position(KeySpec::is_derived)?;
        i64::try_from(found).ok()
    }
}

fn write_arguments(arguments: &[ArgSyntax], keys: &mut KeySpecCursor<'_>, reply: &mut Reply<'_>) {
    reply.array(arguments.len());
    for argument in arguments {
        describe_argument(argument, keys, reply);
    }
}

fn describe_argument(argument: &ArgSyntax, keys: &mut KeySpecCursor<'_>, reply: &mut Reply<'_>) {
    let is_group = matches!(argument.kind, ArgKind::OneOf | ArgKind::Block);
    let key = match argument.kind {
        ArgKind::Key => keys.index(argument.token),
        ArgKind::Pattern => keys.derived_index(),
        _ => None,
    };
    let name = match argument.kind {
        ArgKind::PureToken => argument.name.to_ascii_lowercase(),
        _ => argument.name.to_owned(),
    };
    let flags = [
        (argument.optional, "optional"),
        (argument.multiple, "multiple"),
        (argument.repeats_token, "multiple_token"),
    ];
    let flags: Vec<_> = flags.into_iter().filter(|(is, _)| *is).collect();
    // Name, type, and either a display text or the nested arguments.
    let has =
        [key.is_some(), argument.token.is_some(), argument.since.is_some(), !flags.is_empty()];
    reply.map(3 + has.iter().filter(|&&has| has).count());
    write_text_field("name", &name, reply);
    write_text_field("type", argument.kind.name(), reply);
    if !is_group {
        write_text_field("display_text", &name, reply);
    }
    if let Some(key) = key {
        write_integer_field("key_spec_index", key, reply);
    }
    if let Some(token) = argument.token {
        write_text_field("token", token, reply);
    }
    if let Some(since) = argument.since {
        write_text_field("since", since, reply);
    }
    if !flags.is_empty() {
        reply.bulk(b"flags");
        reply.set(flags.len());
        flags.iter().for_each(|(_, flag)| reply.simple(flag));
    }
    if is_group {
        let position = keys.position;
        reply.bulk(b"arguments");
        write_arguments(&argument.children, keys, reply);
        if argument.kind == ArgKind::OneOf {
            keys.position = position + 1;
        }
    } else {
        keys.position += 1;
    }
}

fn write_text_field(name: &str, value: &str, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.bulk(value.as_bytes());
}

fn write_integer_field(name: &str, value: i64, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.integer(value);
}

#[cfg(test)]
mod tests {
    use eagle_resp::Protocol;

    use super::*;
    use crate::command;

    /// The RESP3 output of a function for a command, with spaces for line ends.
    fn render(name: &str, write: fn(&CommandSpec, &mut Reply<'_>)) -> String {
        let spec = command::all_commands().find(|spec| spec.name == name).unwrap();
        let mut out = Vec::new();
        write(spec, &mut Reply::new(&mut out, Protocol::Resp3));
        String::from_utf8(out).unwrap().replace("\r\n", " ")
    }

    #[test]
    fn docs_have_the_structure_of_redis() {
        // The `COMMAND DOCS` fields of Redis 8.2.3: keys with key specs, and options with and
        // without a value.
        let expected = "$4 copy %5 $7 summary $63 Duplicates a key with its TTL, in the same \
                        database or another. $5 since $5 6.2.0 $5 group $7 generic $10 complexity \
                        $29 O(N) in the size of the value $9 arguments *4 %4 $4 name $6 source $4 \
                        type $3 key $12 display_text $6 source $14 key_spec_index :0 %4 $4 name \
                        $11 destination $4 type $3 key $12 display_text $11 destination $14 \
                        key_spec_index :1 %5 $4 name $14 destination-db $4 type $7 integer $12 \
                        display_text $14 destination-db $5 token $2 DB $5 flags ~1 +optional %5 \
                        $4 name $7 replace $4 type $10 pure-token $12 display_text $7 replace $5 \
                        token $7 REPLACE $5 flags ~1 +optional ";
        assert_eq!(render("copy", write_docs), expected);
    }

    #[test]
    fn docs_include_history_groups_and_deprecation() {
        // Covers the versioned one-of and history of FLUSHALL, the replacement of SUBSTR, and the
        // subcommands of OBJECT.
        let flushall = render("flushall", write_docs);
        assert!(
            flushall.contains("$7 history ~2 *2 $5 4.0.0 $20 New option: `ASYNC`. *2 $5 6.2.0 ")
        );
        assert!(flushall.contains(
            "%4 $4 name $10 flush-type $4 type $5 oneof $5 flags ~1 +optional $9 arguments *2 "
        ));
        assert!(flushall.contains("$5 token $5 ASYNC $5 since $5 4.0.0 "));
        let deprecated = "$9 doc_flags ~1 +deprecated $16 deprecated_since $5 2.0.0 $11 \
                          replaced_by $10 `GETRANGE` ";
        assert!(render("substr", write_docs).contains(deprecated));
        let object = render("object", write_docs);
        assert!(object.contains("$11 subcommands %5 $15 object|refcount %5 "));
        assert!(object.contains(
            "$4 name $3 key $4 type $3 key $12 display_text $3 key $14 key_spec_index :0 "
        ));
    }

    #[test]
    fn info_has_the_structure_of_redis() {
        // The `COMMAND INFO` fields of Redis 8.2.3: flags, key range, categories, tips and key
        // specs.
        let expected = "*10 $3 set :-3 ~2 +write +denyoom :1 :1 :1 ~3 +@write +@string +@slow ~0 \
                        ~1 %4 $5 notes $37 With `GET`, the old value is read too $5 flags ~4 +RW \
                        +access +update +variable_flags $12 begin_search %2 $4 type $5 index $4 \
                        spec %1 $5 index :1 $9 find_keys %2 $4 type $5 range $4 spec %3 $7 \
                        lastkey :0 $7 keystep :1 $5 limit :0 ~0 ";
        assert_eq!(render("set", write_info), expected);
        let head = |name: &str| render(name, write_info).split(" ~").next().unwrap().to_owned();
        assert_eq!(head("object"), "*10 $6 object :-2");
        let mset = render("mset", write_info);
        assert!(mset.contains(" :1 :-1 :2 ~3 "), "{mset}");
        assert!(
            render("rename", write_info)
                .contains(" :1 :2 :1 ~3 +@keyspace +@write +@slow ~0 ~2 %3 ")
        );
        assert!(
            render("dbsize", write_info)
                .contains(" ~2 $25 request_policy:all_shards $23 response_policy:agg_sum ~0 ~0 ")
        );
    }
}
