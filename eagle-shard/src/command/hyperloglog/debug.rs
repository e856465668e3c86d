//! `PFDEBUG` and `PFSELFTEST`: inspect and test the registers of a HyperLogLog.
//!
//! A *sketch* is the bytes of a HyperLogLog. To *raise* a register is to set it to at least a
//! value. `ReplEffect::ChangedKeys` replicates the key's new value in place of the command.

use std::fmt::Write as _;

use super::{
    CORRUPTED, HYPERLOGLOG_DEFAULTS,
    estimate::{HllRegisters, REGISTERS, RegisterUpdate},
    sketch::{self, HllSketch},
    sketch_bytes, sparse,
};
use crate::{
    call::Call,
    command::{args::is_keyword, first_key_at, request_check::quoted},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect,
        WorkBound,
    },
    value::StringEncoding,
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "pfdebug",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::ChangedKeys,
        syntax: "subcommand key",
        arity: 3,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::ADMIN),
        keys: &[KeySpec::one(2, KeyFlags::RW.union(KeyFlags::ACCESS))],
        since: "2.8.9",
        complexity: "N/A",
        summary: "Shows the encoding or registers of a HyperLogLog, or makes it dense.",
        is_internal: true,
        run: CommandRunner::Shard(pfdebug),
        ..HYPERLOGLOG_DEFAULTS
    },
    CommandSpec {
        name: "pfselftest",
        work: WorkBound::Arguments,
        arity: 1,
        flags: CommandFlags::ADMIN,
        route: CommandRoute::Local,
        since: "2.8.9",
        complexity: "N/A",
        summary: "Checks the server's HyperLogLog encodings and estimator.",
        is_internal: true,
        run: CommandRunner::Shard(pfselftest),
        ..HYPERLOGLOG_DEFAULTS
    },
];

const NO_KEY: Error = Error::Message("ERR The specified key does not exist");
const NOT_SPARSE: Error = Error::Message("ERR HLL encoding is not sparse");

fn pfdebug(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let subcommand = call.arg(1)?;
    let key = first_key_at(shard, call, 2)?;
    let found = shard.find(call.db, key, call.now).ok_or(NO_KEY)?;
    let bytes = &sketch_bytes(shard.string(found)?)?.into_owned()[..];
    let is_dense = sketch::is_dense(bytes);
    if is_keyword(subcommand, "ENCODING") {
        call.reply.simple(if is_dense { "dense" } else { "sparse" });
    } else if is_keyword(subcommand, "DECODE") {
        call.reply.bulk(format_runs(bytes)?.as_bytes());
    } else if is_keyword(subcommand, "GETREG") || is_keyword(subcommand, "TODENSE") {
        let mut dense = HllSketch::new(bytes);
        dense.make_dense().ok_or(CORRUPTED)?;
        if !is_dense {
            let expires_at = shard.expiry(found);
            shard.put_string(
                call.db,
                key,
                Some(found),
                dense.bytes(),
                expires_at,
                StringEncoding::Raw,
            )?;
            // Marks the key as written, without a keyspace notification.
            shard.notify(call.db, key, KeyEvent::INTERNAL);
        }
        if is_keyword(subcommand, "TODENSE") {
            call.reply.integer(i64::from(!is_dense));
        } else {
            call.reply.array(REGISTERS);
            let reply = &mut call.reply;
            sketch::for_each(dense.bytes(), |_, _, value| reply.integer(i64::from(value)))
                .ok_or(CORRUPTED)?;
        }
    } else {
        let mut line = b"ERR Unknown PFDEBUG subcommand '".to_vec();
        line.extend(quoted(subcommand, usize::MAX));
        line.push(b'\'');
        call.reply.error_bytes(&line);
    }
    Ok(())
}

/// Formats the runs of a sparse HyperLogLog as Redis does.
fn format_runs(bytes: &[u8]) -> Result<String, Error> {
    if sketch::is_dense(bytes) {
        return Err(NOT_SPARSE);
    }
    let mut text = String::new();
    let whole = sparse::for_each(&bytes[sketch::HEADER_BYTES..], |first, run, is_long| {
        let space = if first > 0 { " " } else { "" };
        let _ = match run.value {
            0 if is_long => write!(text, "{space}Z:{}", run.len),
            0 => write!(text, "{space}z:{}", run.len),
            value => write!(text, "{space}v:{value},{}", run.len),
        };
    });
    whole.map(|()| text).ok_or(CORRUPTED)
}

/// Fills a sketch as `PFADD` does, from sparse to dense, and compares it with plain registers. The
/// elements are fixed, so the result does not depend on chance.
fn pfselftest(_: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    const SPARSE_BYTES_MAX: usize = 1000;
    const ERROR_PERCENT_MAX: u64 = 3;
    let (mut encoded, mut model) = (HllSketch::empty(), HllRegisters::default());
    for elements in [0..200, 200..5000, 5000..100_000_u64] {
        let added = elements.end;
        for update in elements.map(|number| RegisterUpdate::for_element(&number.to_le_bytes())) {
            encoded.raise(update, SPARSE_BYTES_MAX).ok_or(CORRUPTED)?;
            model.raise(update.register, 1, update.value);
        }
        let mut decoded = HllRegisters::default();
        sketch::merge_into(encoded.bytes(), &mut decoded).ok_or(CORRUPTED)?;
        if !decoded.nonzero().eq(model.nonzero()) {
            return Err(Error::Message("TESTFAILED the encoding has changed a register"));
        }
        if decoded.count().abs_diff(added) > added * ERROR_PERCENT_MAX / 100 {
            return Err(Error::Message("TESTFAILED the estimate is too far from the true count"));
        }
    }
    call.reply.ok();
    Ok(())
}
