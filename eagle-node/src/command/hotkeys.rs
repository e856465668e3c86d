//! The HOTKEYS command: finds the most expensive keys. All cores track them between START and STOP.

use eagle_resp::{Args, Reply};
use eagle_shard::{
    command::args::{self, Options, is},
    error::Error,
    slot::SlotId,
};

use crate::core::{
    Core,
    call::{
        Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, help as write_help,
        merge_ok,
    },
    metrics::hot_keys::{Found, Sum, Wish, top},
};

/// The default number of keys to report.
const SHOWN: usize = 10;
const SHOWN_MAX: i64 = 1000;

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("hotkeys|get", NodeRun::Every { begin, each, merge: get }),
    ("hotkeys|help", NodeRun::Here(help)),
    ("hotkeys|reset", NodeRun::Every { begin: begin_reset, each: reset, merge: merge_ok }),
    ("hotkeys|start", NodeRun::Every { begin: begin_start, each: start, merge: merge_ok }),
    ("hotkeys|stop", NodeRun::Every { begin: begin_stop, each: stop, merge: merge_ok }),
];

const HELP: &[&str] = &[
    "GET",
    "    Return the keys that have cost most since START.",
    "RESET",
    "    Forget what was found.",
    "START METRICS <count> [CPU] [NET] [COUNT <keys>] [DURATION <seconds>] [SAMPLE <ratio>]",
    "      [SLOTS <count> <slot> [<slot> ...]]",
    "    Begin to count what commands cost by key: time (CPU), or bytes of requests and",
    "    replies (NET). Of <ratio> commands one is counted.",
    "STOP",
    "    Count no more. GET still shows what was found.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("HOTKEYS", HELP, &mut call.reply);
    Ok(())
}

/// Parses the next argument as an integer within the bounds.
fn number(options: &mut Options<'_>, least: i64, most: i64) -> Result<u64, Error> {
    let number = args::integer(options.value()?)?;
    if (least..=most).contains(&number) { Ok(number as u64) } else { Err(Error::OutOfRange) }
}

fn wish(args: Args<'_>) -> Result<Wish, Error> {
    const METRICS: Error =
        Error::Line("ERR METRICS must be followed by their number, and by CPU, NET or both");
    let mut options = Options::new(args, 2);
    if !options.next().is_some_and(|word| is(word, "METRICS")) {
        return Err(METRICS);
    }
    let metrics = number(&mut options, 1, 2).map_err(|_| METRICS)?;
    let (count, duration_s, one_of, slots) = (SHOWN, 0, 1, Vec::new());
    let mut wish = Wish { by_time: false, by_bytes: false, count, duration_s, one_of, slots };
    for _ in 0..metrics {
        let metric = match options.value().map_err(|_| METRICS)? {
            word if is(word, "CPU") => &mut wish.by_time,
            word if is(word, "NET") => &mut wish.by_bytes,
            _ => return Err(METRICS),
        };
        if std::mem::replace(metric, true) {
            return Err(METRICS);
        }
    }
    while let Some(word) = options.next() {
        match word {
            _ if is(word, "COUNT") => wish.count = number(&mut options, 1, SHOWN_MAX)? as usize,
            _ if is(word, "DURATION") => wish.duration_s = number(&mut options, 1, i64::MAX)?,
            _ if is(word, "SAMPLE") => wish.one_of = number(&mut options, 1, i64::MAX)?,
            _ if is(word, "SLOTS") => {
                for _ in 0..number(&mut options, 1, i64::from(u16::MAX))? {
                    let slot = number(&mut options, 0, i64::from(u16::MAX))?;
                    wish.slots.push(SlotId::new(slot as u16).ok_or(Error::OutOfRange)?);
                }
            }
            _ => return Err(Error::Syntax),
        }
    }
    wish.slots.sort_unstable();
    wish.slots.dedup();
    Ok(wish)
}

fn begin_start(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let wish = wish(call.args)?;
    if !wish.slots.is_empty() && !core.config().cluster.is_enabled {
        return Err(Error::Line("ERR SLOTS can only be used in cluster mode"));
    }
    if core.counts_keys(call.now) {
        return Err(Error::Line("ERR hotkeys are being tracked already: stop that first"));
    }
    Ok(Begin::FanOut)
}

fn done(core: &Core) -> CoreReport {
    CoreReport { core: core.id(), part: Report::Done }
}

fn start(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    if let Ok(wish) = wish(call.args) {
        core.begin_counting_keys(wish, call.now);
    }
    done(core)
}

fn begin_stop(_: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    Ok(Begin::FanOut)
}

fn stop(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.end_counting_keys(call.now);
    done(core)
}

fn begin_reset(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if core.counts_keys(call.now) {
        return Err(Error::Line("ERR hotkeys are being tracked: stop that first"));
    }
    Ok(Begin::FanOut)
}

fn reset(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.forget_hot_keys();
    done(core)
}

fn begin(_: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    Ok(Begin::FanOut)
}

fn each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let found = core.hot_keys(call.now).map(Box::new);
    CoreReport { core: core.id(), part: Report::HotKeys(found) }
}

/// Merges the results of all cores.
fn together(reports: Vec<CoreReport>) -> Option<Found> {
    let mut parts = reports.into_iter().filter_map(|report| match report.part {
        Report::HotKeys(found) => found,
        other => unreachable!("expected hot keys, got {other:?}"),
    });
    let mut all = *parts.next()?;
    for part in parts {
        all.all.add(part.all);
        all.chosen.add(part.chosen);
        all.sampled.add(part.sampled);
        all.by_time.extend(part.by_time);
        all.by_bytes.extend(part.by_bytes);
    }
    let count = all.wish.count;
    all.by_time = top(all.by_time, count);
    all.by_bytes = top(all.by_bytes, count);
    Some(all)
}

fn get(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let Some(found) = together(reports) else { return reply.null() };
    let (wish, is_chosen) = (&found.wish, !found.wish.slots.is_empty());
    let mut numbers: Vec<(&str, u64)> = Vec::new();
    let us = |sum: Sum| sum.ns / 1000;
    if is_chosen {
        if wish.one_of > 1 {
            numbers.push(("sampled-commands-selected-slots-us", us(found.sampled)));
        }
        numbers.push(("all-commands-selected-slots-us", us(found.chosen)));
    }
    numbers.push(("all-commands-all-slots-us", us(found.all)));
    if is_chosen {
        if wish.one_of > 1 {
            numbers.push(("net-bytes-sampled-commands-selected-slots", found.sampled.bytes));
        }
        numbers.push(("net-bytes-all-commands-selected-slots", found.chosen.bytes));
    }
    numbers.push(("net-bytes-all-commands-all-slots", found.all.bytes));
    numbers.push(("collection-start-time-unix-ms", found.begun_unix_ms));
    numbers.push(("collection-duration-ms", found.took_us / 1000));
    if wish.by_time {
        let [user_us, system_us] = found.processor_us;
        numbers.push(("total-cpu-time-user-ms", user_us / 1000));
        numbers.push(("total-cpu-time-sys-ms", system_us / 1000));
    }
    if wish.by_bytes {
        numbers.push(("total-net-bytes", found.sampled.bytes));
    }
    let lists = usize::from(wish.by_time) + usize::from(wish.by_bytes);
    reply.array(1);
    reply.map(3 + numbers.len() + lists);
    reply.bulk(b"tracking-active");
    reply.integer(i64::from(found.is_active));
    reply.bulk(b"sample-ratio");
    reply.integer(wish.one_of as i64);
    reply.bulk(b"selected-slots");
    write_slots(&wish.slots, reply);
    for (name, number) in numbers {
        reply.bulk(name.as_bytes());
        reply.integer(number as i64);
    }
    if wish.by_time {
        write_keys(b"by-cpu-time-us", &found.by_time, 1000, reply);
    }
    if wish.by_bytes {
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
    use super::super::trial::Trial;
    use crate::config::Config;

    #[test]
    fn the_costliest_keys_of_all_cores_are_found() {
        // Keys on both cores are used from both, also in multi-key commands. The hottest key is
        // listed first, and one used before START is absent. Tracking stops after DURATION, and the
        // results remain until RESET.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        assert_eq!(trial.ask(one, "HOTKEYS GET"), "$-1\r\n");
        trial.ask(one, "SET before 1");
        let start = "HOTKEYS START METRICS 2 NET CPU COUNT 3 DURATION 5";
        assert_eq!(trial.ask(one, start), "+OK\r\n");
        assert!(trial.ask(other, start).starts_with("-ERR hotkeys are being tracked already"));
        assert!(trial.ask(other, "HOTKEYS RESET").starts_with("-ERR hotkeys are being tracked"));
        trial.laps_take(10);
        for (nth, key) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
            for _ in 0..10 * nth {
                trial.ask(one, &format!("SET {key} 12345"));
                trial.ask(other, &format!("GET {key}"));
            }
        }
        trial.ask(one, "MGET a b c d e");
        trial.laps_take(0);
        let found = trial.ask(other, "HOTKEYS GET");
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
        trial.advance(5000);
        trial.tick();
        let ended = trial.ask(one, "HOTKEYS GET");
        assert!(ended.contains("$15\r\ntracking-active\r\n:0\r\n"), "{ended}");
        trial.ask(one, "SET late 1");
        assert!(!trial.ask(one, "HOTKEYS GET").contains("late"));
        assert_eq!(trial.ask(one, "HOTKEYS RESET"), "+OK\r\n");
        assert_eq!(trial.ask(other, "HOTKEYS GET"), "$-1\r\n");
    }
}
