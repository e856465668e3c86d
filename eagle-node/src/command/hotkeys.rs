//! The HOTKEYS command: finds the most expensive keys. All cores track them between START and STOP.

use eagle_resp::{Args, Reply};
use eagle_shard::{
    command::args::{self, OptionParser, is_keyword},
    error::Error,
    slot::SlotId,
};

use crate::core::{
    Core,
    call::{
        CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok,
        reply_help as write_help,
    },
    metrics::hot_keys::{CostTotal, HotKeyOptions, HotKeyReport, top_keys},
    rpc::report::{CoreReport, ReportPayload},
};

/// The default number of keys to report.
const DEFAULT_COUNT: usize = 10;
const COUNT_MAX: i64 = 1000;

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("hotkeys|get", NodeHandler::AllCores { begin, per_core, merge: get }),
    ("hotkeys|help", NodeHandler::Local(help)),
    (
        "hotkeys|reset",
        NodeHandler::AllCores { begin: begin_reset, per_core: reset, merge: merge_ok },
    ),
    (
        "hotkeys|start",
        NodeHandler::AllCores { begin: begin_start, per_core: start, merge: merge_ok },
    ),
    ("hotkeys|stop", NodeHandler::AllCores { begin: begin_stop, per_core: stop, merge: merge_ok }),
];

const HELP: &[&str] = &[
    "GET",
    "    Reports the costliest keys since HOTKEYS START.",
    "RESET",
    "    Discards the results of a stopped measurement.",
    "START METRICS <count> [CPU] [NET] [COUNT <keys>] [DURATION <seconds>] [SAMPLE <ratio>]",
    "      [SLOTS <count> <slot> [<slot> ...]]",
    "    Begins to measure the cost of commands by key. CPU is time, and NET is the bytes of",
    "    requests and replies. One in <ratio> commands is counted.",
    "STOP",
    "    Ends the measurement and keeps its results.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("HOTKEYS", HELP, &mut call.reply);
    Ok(())
}

/// Parses the next argument as an integer within the bounds.
fn parse_bounded(options: &mut OptionParser<'_>, min: i64, max: i64) -> Result<u64, Error> {
    let value = args::integer(options.value()?)?;
    if (min..=max).contains(&value) { Ok(value as u64) } else { Err(Error::OutOfRange) }
}

fn parse_start(args: Args<'_>) -> Result<HotKeyOptions, Error> {
    const METRICS: Error =
        Error::Message("ERR METRICS must be followed by their number, and by CPU, NET or both");
    let mut options = OptionParser::new(args, 2);
    if !options.next().is_some_and(|arg| is_keyword(arg, "METRICS")) {
        return Err(METRICS);
    }
    let metrics = parse_bounded(&mut options, 1, 2).map_err(|_| METRICS)?;
    let (count, duration_s, sample_ratio, slots) = (DEFAULT_COUNT, 0, 1, Vec::new());
    let mut settings =
        HotKeyOptions { by_time: false, by_bytes: false, count, duration_s, sample_ratio, slots };
    for _ in 0..metrics {
        let metric = match options.value().map_err(|_| METRICS)? {
            arg if is_keyword(arg, "CPU") => &mut settings.by_time,
            arg if is_keyword(arg, "NET") => &mut settings.by_bytes,
            _ => return Err(METRICS),
        };
        if std::mem::replace(metric, true) {
            return Err(METRICS);
        }
    }
    while let Some(arg) = options.next() {
        match arg {
            _ if is_keyword(arg, "COUNT") => {
                settings.count = parse_bounded(&mut options, 1, COUNT_MAX)? as usize;
            }
            _ if is_keyword(arg, "DURATION") => {
                settings.duration_s = parse_bounded(&mut options, 1, i64::MAX)?;
            }
            _ if is_keyword(arg, "SAMPLE") => {
                settings.sample_ratio = parse_bounded(&mut options, 1, i64::MAX)?;
            }
            _ if is_keyword(arg, "SLOTS") && !settings.slots.is_empty() => {
                return Err(Error::Message("ERR SLOTS is given twice"));
            }
            _ if is_keyword(arg, "SLOTS") => {
                for _ in 0..parse_bounded(&mut options, 1, i64::from(u16::MAX))? {
                    let slot = parse_bounded(&mut options, 0, i64::from(u16::MAX))?;
                    settings.slots.push(SlotId::new(slot as u16).ok_or(Error::OutOfRange)?);
                }
            }
            _ => return Err(Error::Syntax),
        }
    }
    settings.slots.sort_unstable();
    if settings.slots.array_windows().any(|[one, next]| one == next) {
        return Err(Error::Message("ERR a slot is named twice"));
    }
    Ok(settings)
}

fn begin_start(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let settings = parse_start(call.args)?;
    if !settings.slots.is_empty() && !core.config().cluster.is_enabled {
        return Err(Error::Message("ERR SLOTS can only be used in cluster mode"));
    }
    if core.with_hot_keys(|hot_keys, _| hot_keys.is_started(call.now)) {
        return Err(Error::Message("ERR hotkeys are being tracked already: stop that first"));
    }
    Ok(StartOutcome::FanOut)
}

fn report_done(core: &Core) -> CoreReport {
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn start(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    if let Ok(settings) = parse_start(call.args) {
        core.with_hot_keys(|hot_keys, cpu_us| hot_keys.reset(Some(settings), call.now, cpu_us));
    }
    report_done(core)
}

fn begin_stop(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::FanOut)
}

fn stop(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.with_hot_keys(|hot_keys, cpu_us| hot_keys.stop(call.now, cpu_us));
    report_done(core)
}

fn begin_reset(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if core.with_hot_keys(|hot_keys, _| hot_keys.is_started(call.now)) {
        return Err(Error::Message("ERR hotkeys are being tracked: stop that first"));
    }
    Ok(StartOutcome::FanOut)
}

fn reset(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.with_hot_keys(|hot_keys, cpu_us| hot_keys.reset(None, call.now, cpu_us));
    report_done(core)
}

fn begin(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::FanOut)
}

fn per_core(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let found =
        core.with_hot_keys(|hot_keys, cpu_us| hot_keys.report(call.now, cpu_us)).map(Box::new);
    CoreReport { core: core.id(), payload: ReportPayload::HotKeys(found) }
}

/// Merges the results of all cores.
fn merge_reports(reports: Vec<CoreReport>) -> Option<HotKeyReport> {
    let mut parts = reports.into_iter().filter_map(|report| match report.payload {
        ReportPayload::HotKeys(found) => found,
        other => unreachable!("expected hot keys, got {other:?}"),
    });
    let mut merged = *parts.next()?;
    for part in parts {
        // The costs of all commands, of those on the selected slots, and of the sampled ones.
        merged.all_total.add(part.all_total);
        merged.selected_total.add(part.selected_total);
        merged.sampled_total.add(part.sampled_total);
        merged.by_time.extend(part.by_time);
        merged.by_bytes.extend(part.by_bytes);
    }
    let count = merged.options.count;
    merged.by_time = top_keys(merged.by_time, count);
    merged.by_bytes = top_keys(merged.by_bytes, count);
    Some(merged)
}

fn get(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let Some(found) = merge_reports(reports) else { return reply.null() };
    let (settings, has_slot_filter) = (&found.options, !found.options.slots.is_empty());
    let mut numbers: Vec<(&str, u64)> = Vec::new();
    let us = |sum: CostTotal| sum.ns / 1000;
    if has_slot_filter {
        if settings.sample_ratio > 1 {
            numbers.push(("sampled-commands-selected-slots-us", us(found.sampled_total)));
        }
        numbers.push(("all-commands-selected-slots-us", us(found.selected_total)));
    }
    numbers.push(("all-commands-all-slots-us", us(found.all_total)));
    if has_slot_filter {
        if settings.sample_ratio > 1 {
            numbers.push(("net-bytes-sampled-commands-selected-slots", found.sampled_total.bytes));
        }
        numbers.push(("net-bytes-all-commands-selected-slots", found.selected_total.bytes));
    }
    numbers.push(("net-bytes-all-commands-all-slots", found.all_total.bytes));
    numbers.push(("collection-start-time-unix-ms", found.start_unix_ms));
    numbers.push(("collection-duration-ms", found.duration_us / 1000));
    if settings.by_time {
        let [user_us, system_us] = found.cpu_us;
        numbers.push(("total-cpu-time-user-ms", user_us / 1000));
        numbers.push(("total-cpu-time-sys-ms", system_us / 1000));
    }
    if settings.by_bytes {
        numbers.push(("total-net-bytes", found.sampled_total.bytes));
    }
    let lists = usize::from(settings.by_time) + usize::from(settings.by_bytes);
    reply.array(1);
    reply.map(3 + numbers.len() + lists);
    reply.bulk(b"tracking-active");
    reply.integer(i64::from(found.is_active));
    reply.bulk(b"sample-ratio");
    reply.integer(settings.sample_ratio as i64);
    reply.bulk(b"selected-slots");
    write_slots(&settings.slots, reply);
    for (name, value) in numbers {
        reply.bulk(name.as_bytes());
        reply.integer(value as i64);
    }
    if settings.by_time {
        write_keys(b"by-cpu-time-us", &found.by_time, 1000, reply);
    }
    if settings.by_bytes {
        write_keys(b"by-net-bytes", &found.by_bytes, 1, reply);
    }
}

/// Writes the slots as ranges of first and last slot.
fn write_slots(slots: &[SlotId], reply: &mut Reply<'_>) {
    let mut ranges: Vec<[u16; 2]> = Vec::new();
    for slot in slots.iter().map(|slot| slot.get()) {
        match ranges.last_mut() {
            Some([_, last]) if *last + 1 == slot => *last = slot,
            _ => ranges.push([slot; 2]),
        }
    }
    if slots.is_empty() {
        ranges.push([0, 16383]);
    }
    reply.array(ranges.len());
    for [first, last] in ranges {
        // A single slot is written as one number.
        reply.array(if first == last { 1 } else { 2 });
        reply.integer(i64::from(first));
        if first != last {
            reply.integer(i64::from(last));
        }
    }
}

fn write_keys(name: &[u8], keys: &[(Vec<u8>, u64)], unit: u64, reply: &mut Reply<'_>) {
    reply.bulk(name);
    reply.array(2 * keys.len());
    for (key, amount) in keys {
        reply.bulk(key);
        reply.integer((amount / unit) as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn the_costliest_keys_of_all_cores_are_found() {
        // Keys on both cores are used from both, also in multi-key commands. The hottest key is
        // listed first, and one used before START is absent. Tracking stops after DURATION, and the
        // results remain until RESET.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        for slots in ["2 7 7", "1 7 SLOTS 1 8"] {
            let reply = fixture.call(one, &format!("HOTKEYS START METRICS 1 CPU SLOTS {slots}"));
            assert!(reply.ends_with(" twice\r\n"), "{reply}");
        }
        assert_eq!(fixture.call(one, "HOTKEYS GET"), "$-1\r\n");
        fixture.call(one, "SET before 1");
        let start = "HOTKEYS START METRICS 2 NET CPU COUNT 3 DURATION 5";
        assert_eq!(fixture.call(one, start), "+OK\r\n");
        assert!(fixture.call(other, start).starts_with("-ERR hotkeys are being tracked already"));
        assert!(fixture.call(other, "HOTKEYS RESET").starts_with("-ERR hotkeys are being tracked"));
        fixture.set_sample_duration_us(10);
        for (nth, key) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
            for _ in 0..10 * nth {
                fixture.call(one, &format!("SET {key} 12345"));
                fixture.call(other, &format!("GET {key}"));
            }
        }
        fixture.call(one, "MGET a b c d e");
        fixture.set_sample_duration_us(0);
        let found = fixture.call(other, "HOTKEYS GET");
        assert!(found.starts_with("*1\r\n*"), "{found}");
        assert!(found.contains("$15\r\ntracking-active\r\n:1\r\n"), "{found}");
        let (_, by_time) =
            found.split_once("by-cpu-time-us\r\n").expect("the metric was requested");
        let (by_time, by_bytes) =
            by_time.split_once("by-net-bytes\r\n").expect("the metric was requested");
        for list in [by_time, by_bytes] {
            let keys: Vec<&str> = list.split("$1\r\n").skip(1).map(|rest| &rest[..1]).collect();
            assert_eq!(keys, ["e", "d", "c"], "{found}");
        }
        fixture.advance(5000);
        fixture.tick();
        let ended = fixture.call(one, "HOTKEYS GET");
        assert!(ended.contains("$15\r\ntracking-active\r\n:0\r\n"), "{ended}");
        fixture.call(one, "SET late 1");
        assert!(!fixture.call(one, "HOTKEYS GET").contains("late"));
        assert_eq!(fixture.call(one, "HOTKEYS RESET"), "+OK\r\n");
        assert_eq!(fixture.call(other, "HOTKEYS GET"), "$-1\r\n");
    }
}
