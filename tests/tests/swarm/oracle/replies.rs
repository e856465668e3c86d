//! Which replies are refusals, and what is compared of the others.

use eagle_resp::RespValue;
use eagle_shard::spec::CommandGroup;

use crate::operation::{CellCommand, CellOperation};

/// What a fault or an ingredient permits while it lasts. Anything else of this kind is a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PermittedFailure {
    /// Connections end, and nodes do not serve.
    Outage,
    /// Connections end.
    Disconnect,
    /// The round's only outage is a planned failover. A request that gets no reply has not run.
    Handover,
    /// A fault kills a server at an unknown time.
    Exit,
    Redirect,
    NoMemory,
    DiskError,
    /// A record cannot be read, also in the middle of a transaction.
    Damage,
    Busy,
    NoRights,
    /// A client may be connected to a primary that has become a plain replica.
    StaleRead,
}

/// The beginnings of the errors that say that a command has not run.
const REFUSALS: &[(&str, PermittedFailure)] = &[
    ("LOADING", PermittedFailure::Outage),
    ("MASTERDOWN", PermittedFailure::Outage),
    ("CLUSTERDOWN", PermittedFailure::Outage),
    ("NOREPLICAS", PermittedFailure::Outage),
    ("READONLY", PermittedFailure::Outage),
    ("ERR the server is shutting down", PermittedFailure::Outage),
    ("ERR the node ends", PermittedFailure::Outage),
    ("ERR The node ends", PermittedFailure::Outage),
    ("UNBLOCKED force", PermittedFailure::Outage),
    ("ERR Node ", PermittedFailure::Outage),
    (
        "ERR Script attempted to execute a command while the cluster is down",
        PermittedFailure::Outage,
    ),
    ("MOVED", PermittedFailure::Redirect),
    ("ASK ", PermittedFailure::Redirect),
    ("TRYAGAIN", PermittedFailure::Redirect),
    ("ERR Script attempted to access a non local key", PermittedFailure::Redirect),
    ("OOM", PermittedFailure::NoMemory),
    ("MISCONF", PermittedFailure::DiskError),
    // A failing call may be the start of a thread.
    ("ERR no thread for it", PermittedFailure::DiskError),
    ("IOERR", PermittedFailure::DiskError),
    ("BUSY ", PermittedFailure::Busy),
    ("ERR Script killed", PermittedFailure::Busy),
    ("NOPERM", PermittedFailure::NoRights),
    ("ERR ACL failure", PermittedFailure::NoRights),
];

/// How `EXEC` reports that it was refused.
const EXEC_REFUSED: &[u8] = b"EXECABORT Transaction discarded because of: ";

/// Stands for a reply that matches any other.
pub(crate) const UNJUDGED: RespValue = RespValue::Push(Vec::new());

/// Commands whose elements may come in any order.
const UNORDERED: &str =
    "spop smembers sinter sunion sdiff hkeys hvals keys  ts.queryindex ts.mget ts.mrange \
    ts.mrevrange
    geosearch georadius georadius_ro georadiusbymember georadiusbymember_ro";
/// Commands that choose their elements at random. Only the number of those is compared.
const RANDOM: &str = "srandmember hrandfield zrandmember vrandmember";
/// Commands whose replies depend on the layout of a value, or on other clients. It is only compared
/// whether they fail or give a null.
const OPAQUE: &str = "hscan sscan zscan dump object|encoding object|freq object|idletime \
    object|refcount json.debug|memory bf.debug cf.debug bf.scandump cf.scandump vlinks vinfo vsim \
    ft.info ft.profile publish";
/// Fields of the `INFO` commands that depend on the layout, or that Redis does not replicate. Each
/// node drops expired idempotent IDs in its own time.
const OPAQUE_FIELDS: &str = "radix-tree-keys|radix-tree-nodes|seen-time|active-time|idle|inactive|\
    pids-tracked|iids-tracked|\
    iids-added|iids-duplicates|memoryUsage|Memory usage|bytesPerSample|size|Size|\
    directory-size|avg-sparse-size|avg-dense-size|avg-dense-fill|dense-slices|sparse-slices|\
    super-dir-entries";

/// Whether a list of names has this one.
pub(crate) fn lists(names: &str, name: &str) -> bool {
    names.split_ascii_whitespace().any(|listed| listed == name)
}

/// What must be permitted for this reply, if it is a refusal.
pub(crate) fn refusal(reply: &RespValue) -> Option<PermittedFailure> {
    let RespValue::Error(line) = reply else { return None };
    let line = line.strip_prefix(EXEC_REFUSED).unwrap_or(line);
    REFUSALS.iter().find(|(start, _)| line.starts_with(start.as_bytes())).map(|row| row.1)
}

/// The first refusal in the result of an operation.
pub(crate) fn first_refusal(result: &RespValue) -> Option<&RespValue> {
    parts(result).iter().find(|part| refusal(part).is_some())
}

/// The elements of an aggregate, or else the reply itself.
pub(crate) fn parts(reply: &RespValue) -> &[RespValue] {
    match reply {
        RespValue::Array(parts) | RespValue::Set(parts) | RespValue::Push(parts) => parts,
        _ => std::slice::from_ref(reply),
    }
}

/// The part of a result that all correct servers agree on.
pub(crate) fn comparable(operation: &CellOperation, result: &RespValue) -> RespValue {
    let RespValue::Array(replies) = result else { return canonical(result) };
    let each = replies.iter().enumerate().map(|(nth, reply)| match operation.commands.get(nth) {
        Some(command) if *reply != UNJUDGED => comparable_reply(command, reply),
        _ => reply.clone(),
    });
    RespValue::Array(each.collect())
}

/// Describes the first difference between two comparable results.
pub(crate) fn difference(
    operation: &CellOperation,
    got: &RespValue,
    wanted: &RespValue,
) -> Option<String> {
    let describe = |what: &dyn std::fmt::Display, got, wanted| {
        let (got, wanted) = (show(got), show(wanted));
        let same = got.bytes().zip(wanted.bytes()).take_while(|(a, b)| a == b).count();
        let from = if same > 200 { same - 60 } else { 0 };
        format!("{what}: {:.300} instead of {:.300}", &got[from..], &wanted[from..])
    };
    match (got, wanted) {
        (RespValue::Array(gots), RespValue::Array(wanteds)) if gots.len() == wanteds.len() => {
            let differs =
                |(got, wanted): (&RespValue, &RespValue)| got != wanted && *got != UNJUDGED;
            let nth = gots.iter().zip(wanteds).position(differs)?;
            let command = operation.commands.get(nth).map(ToString::to_string);
            Some(describe(&command.unwrap_or("the version".into()), &gots[nth], &wanteds[nth]))
        }
        _ => (got != wanted).then(|| describe(operation, got, wanted)),
    }
}

fn comparable_reply(command: &CellCommand, reply: &RespValue) -> RespValue {
    let name = command.spec.name;
    let mut reply = canonical(reply);
    if command.spec.group == CommandGroup::Geo {
        shorten_numbers(&mut reply);
    }
    match reply {
        reply @ (RespValue::Error(_) | RespValue::Null) => reply,
        _ if lists(OPAQUE, name) && !command.has_word("TRUTH") => RespValue::Boolean(true),
        reply if lists(RANDOM, name) => RespValue::Integer(parts(&reply).len() as i64),
        // In RESP3, the results of a search are one level down.
        RespValue::Array(elements) if name.starts_with("ft.") => {
            sorted(elements.iter().map(|it| sorted(parts(it).to_vec())).collect())
        }
        RespValue::Array(elements) if lists(UNORDERED, name) => sorted(elements),
        RespValue::Array(elements) if lists("hgetall", name) => {
            sorted(elements.chunks(2).map(|pair| RespValue::Array(pair.to_vec())).collect())
        }
        mut reply => {
            if name.contains("info") {
                hide_opaque_fields(&mut reply);
            }
            reply
        }
    }
}

/// Leaves only the code of an error, and sorts sets and maps. Maps become flat arrays.
fn canonical(reply: &RespValue) -> RespValue {
    match reply {
        RespValue::Error(line) => {
            let code = line.iter().take_while(|byte| byte.is_ascii_uppercase());
            RespValue::Error(code.copied().collect())
        }
        RespValue::Double(number) => RespValue::Bulk(number.to_string().into()),
        RespValue::Array(elements) => RespValue::Array(elements.iter().map(canonical).collect()),
        RespValue::Set(elements) => sorted(elements.iter().map(canonical).collect()),
        RespValue::Map(pairs) => {
            let mut pairs = Vec::from_iter(pairs.iter().map(|(a, b)| [canonical(a), canonical(b)]));
            pairs.sort_by_cached_key(|[key, _]| sort_key(key));
            RespValue::Array(pairs.concat())
        }
        _ => reply.clone(),
    }
}

fn sorted(mut elements: Vec<RespValue>) -> RespValue {
    elements.sort_by_cached_key(sort_key);
    RespValue::Array(elements)
}

/// Bytes that differ between unequal canonical replies.
pub(crate) fn sort_key(reply: &RespValue) -> Vec<u8> {
    match reply {
        RespValue::Bulk(bytes) => bytes.clone(),
        RespValue::Array(all) => all.iter().map(sort_key).collect::<Vec<_>>().join(&0xff),
        _ => format!("{reply:?}").into(),
    }
}

/// Redis 8 writes coordinates with fewer digits than Redis 7 and Valkey.
fn shorten_numbers(reply: &mut RespValue) {
    match reply {
        RespValue::Array(elements) => elements.iter_mut().for_each(shorten_numbers),
        RespValue::Bulk(bytes) => {
            if let Ok(number) = String::from_utf8_lossy(bytes).parse::<f64>() {
                *bytes = format!("{number:.9}").into();
            }
        }
        _ => {}
    }
}

fn hide_opaque_fields(reply: &mut RespValue) {
    let RespValue::Array(elements) = reply else { return };
    let mut is_opaque = false;
    for element in elements {
        if is_opaque {
            *element = RespValue::Null;
        }
        hide_opaque_fields(element);
        is_opaque = matches!(element, RespValue::Bulk(name) | RespValue::Simple(name)
            if OPAQUE_FIELDS.split('|').any(|field| field.as_bytes() == name));
    }
}

/// A string for a report. A long one is cut, and gets its length and checksum.
pub(crate) fn show_bytes(bytes: &[u8]) -> String {
    match bytes.len() {
        0 => "\"\"".into(),
        1..=120 => bytes.escape_ascii().to_string(),
        len => format!("{}..{len}#{:x}", bytes[..16].escape_ascii(), crc32fast::hash(bytes)),
    }
}

/// A reply for a report.
pub(crate) fn show(reply: &RespValue) -> String {
    let join = |shown: Vec<String>| format!("[{}]", shown.join(" "));
    match reply {
        RespValue::Bulk(bytes) | RespValue::Simple(bytes) => show_bytes(bytes),
        RespValue::Error(line) => format!("-({:.200})", line.escape_ascii().to_string()),
        RespValue::Integer(number) => format!(":{number}"),
        RespValue::Array(_) | RespValue::Set(_) => join(parts(reply).iter().map(show).collect()),
        RespValue::Map(pairs) => join(pairs.iter().flat_map(|(a, b)| [show(a), show(b)]).collect()),
        _ => format!("{reply:?}"),
    }
}
