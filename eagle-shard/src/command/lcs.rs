//! `LCS`: the longest common subsequence of two strings (which the Redis docs call a substring).
//!
//! The textbook dynamic programming algorithm: fill a table with the LCS length of every two
//! prefixes, then backtrack from its last cell. As in Redis, the table (four bytes times the
//! product of the lengths, each plus one) must fit in `proto-max-bulk-len`. Ties are broken as in
//! Redis, so the ranges agree.
//!
//! With `MultiKeyPlan::Fetch`, a string on another shard is fetched before the handler runs, and
//! `sources::strings` returns it like a local one.

use eagle_resp::{Args, Reply};

use super::{
    STRING_DEFAULTS,
    args::{self, OptionParser, is_keyword},
    internal::sources,
};
use crate::{
    call::Call,
    error::Error,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        WorkBound,
    },
};

pub(super) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "lcs",
    work: WorkBound::Unbounded,
    syntax: "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len:integer] [WITHMATCHLEN]",
    arity: -3,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec { last: 1, ..KeySpec::one(1, KeyFlags::RO_ACCESS) }],
    route: CommandRoute::Keys(MultiKeyPlan::Fetch),
    since: "7.0.0",
    complexity: "O(N*M) for strings of N and M bytes",
    summary: "Computes the longest subsequence that two strings share.",
    run: CommandRunner::Shard(lcs),
    ..STRING_DEFAULTS
}];

const NOT_STRINGS: Error = Error::Message("ERR The specified keys must contain string values");
const LEN_AND_IDX: Error =
    Error::Message("ERR If you want both the length and indexes, please just use IDX.");
const TOO_LONG: Error = Error::Message("ERR String too long for LCS");
const TOO_LARGE: Error =
    Error::Message("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len");

fn lcs(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let mut both = sources::strings(shard, call, 1..3).into_iter().map(|string| {
        let string = string.map_err(|_| NOT_STRINGS)?;
        Ok(string.map_or(Vec::new(), |string| string.to_vec()))
    });
    let (a, b) = (both.next().ok_or(Error::Syntax)??, both.next().ok_or(Error::Syntax)??);
    drop(both);
    write_lcs(&a, &b, call.args, shard.config().string_len_max, &mut call.reply)
}

/// The options of `LCS`.
#[derive(Clone, Copy, Debug, Default)]
struct LcsOptions {
    len: bool,
    ranges: bool,
    range_len_min: usize,
    with_range_len: bool,
}

impl LcsOptions {
    fn parse(mut options: OptionParser<'_>) -> Result<Self, Error> {
        let mut parsed = Self::default();
        while let Some(option) = options.next() {
            match option {
                _ if is_keyword(option, "IDX") => parsed.ranges = true,
                _ if is_keyword(option, "LEN") => parsed.len = true,
                _ if is_keyword(option, "WITHMATCHLEN") => parsed.with_range_len = true,
                _ if is_keyword(option, "MINMATCHLEN") => {
                    let min = args::integer(options.value()?)?;
                    parsed.range_len_min = usize::try_from(min).unwrap_or(0);
                }
                _ => return Err(Error::Syntax),
            }
        }
        if parsed.len && parsed.ranges { Err(LEN_AND_IDX) } else { Ok(parsed) }
    }
}

fn write_lcs(
    a: &[u8],
    b: &[u8],
    args: Args<'_>,
    string_len_max: usize,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    let parsed = LcsOptions::parse(OptionParser::new(args, 3))?;
    let table = LcsTable::new(a, b, string_len_max)?;
    let len = table.at(a.len(), b.len());
    if parsed.len {
        reply.integer(i64::from(len));
        return Ok(());
    }
    let mut subsequence = vec![0; len as usize];
    if !parsed.ranges {
        table.backtrack(a, b, &mut subsequence, |_| {});
        reply.bulk(&subsequence);
        return Ok(());
    }
    reply.map(2);
    reply.bulk(b"matches");
    let matches = reply.defer_header();
    let mut count = 0;
    table.backtrack(a, b, &mut subsequence, |range| {
        if range.len >= parsed.range_len_min {
            range.write(parsed.with_range_len, reply);
            count += 1;
        }
    });
    reply.set_deferred_array(matches, count);
    reply.bulk(b"len");
    reply.integer(i64::from(len));
    Ok(())
}

/// A run of equal bytes, and its start in both strings.
#[derive(Clone, Copy, Debug)]
struct LcsMatch {
    a: usize,
    b: usize,
    len: usize,
}

impl LcsMatch {
    fn write(self, with_len: bool, reply: &mut Reply<'_>) {
        reply.array(if with_len { 3 } else { 2 });
        for start in [self.a, self.b] {
            reply.array(2);
            reply.integer(start as i64);
            reply.integer((start + self.len - 1) as i64);
        }
        if with_len {
            reply.integer(self.len as i64);
        }
    }
}

/// Lengths of the longest common subsequences of all prefixes of two strings.
struct LcsTable {
    lens: Vec<u32>,
    width: usize,
}

impl LcsTable {
    fn new(a: &[u8], b: &[u8], string_len_max: usize) -> Result<Self, Error> {
        let len_max = u32::MAX as usize - 1;
        if a.len() >= len_max || b.len() >= len_max {
            return Err(TOO_LONG);
        }
        let width = b.len() + 1;
        // Both factors are below 2^32.
        let cells = (a.len() as u128 + 1) * width as u128;
        if cells * size_of::<u32>() as u128 > string_len_max as u128 {
            return Err(TOO_LARGE);
        }
        let mut lens = vec![0u32; cells as usize];
        for (i, byte) in a.iter().enumerate() {
            let (above, row) = lens[i * width..(i + 2) * width].split_at_mut(width);
            for (j, other) in b.iter().enumerate() {
                row[j + 1] = if byte == other { above[j] + 1 } else { above[j + 1].max(row[j]) };
            }
        }
        Ok(Self { lens, width })
    }

    /// The length for the first `i` bytes of one string and the first `j` of the other.
    fn at(&self, i: usize, j: usize) -> u32 {
        self.lens[i * self.width + j]
    }

    /// Backtracks through the table, fills in the subsequence, and reports its runs, last first.
    fn backtrack(
        &self,
        a: &[u8],
        b: &[u8],
        subsequence: &mut [u8],
        mut on_match: impl FnMut(LcsMatch),
    ) {
        let (mut i, mut j, mut left) = (a.len(), b.len(), subsequence.len());
        let mut current: Option<LcsMatch> = None;
        while i > 0 && j > 0 {
            if a[i - 1] == b[j - 1] {
                (i, j, left) = (i - 1, j - 1, left - 1);
                subsequence[left] = a[i];
                let len = current.map_or(0, |current| current.len) + 1;
                current = Some(LcsMatch { a: i, b: j, len });
            } else {
                if self.at(i - 1, j) > self.at(i, j - 1) {
                    i -= 1;
                } else {
                    j -= 1;
                }
                current.take().into_iter().for_each(&mut on_match);
            }
        }
        current.into_iter().for_each(on_match);
    }
}
