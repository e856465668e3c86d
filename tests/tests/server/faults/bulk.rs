//! Writes that reach the configured limits, and a model of their keys.
//!
//! A step returns `None` if the connection breaks or the primary changes. The caller repeats it.

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;

use super::{
    FaultRun,
    config::LimitEffect,
    network::{Connection, info_field, show, words},
};

const PIPELINE_BYTES: usize = 1 << 20;
/// A TTL in seconds that makes a key evictable, and does not expire during a test.
const TTL: &str = "100000";
/// The stream is larger than what a command may read from the disk.
const STREAM_PIPELINES: usize = 12;
const ENTRY_LEN: usize = 4_000;
/// The keys that are read often, and extended. Only the primary knows that they are in use.
const HOT_KEYS: usize = 50;
/// A replica that has evicted the key by itself would create a value without its beginning.
const EXTEND: &str = "if redis.call('exists', KEYS[1]) == 0 then return 0 end \
    return redis.call('append', KEYS[1], '+')";
/// Errors of a node that is not, or not yet, the primary.
const REDIRECTIONS: [&str; 6] =
    ["READONLY", "MASTERDOWN", "LOADING", "MOVED", "CLUSTERDOWN", "TRYAGAIN"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyState {
    Absent,
    Present,
    /// A write has had no reply.
    Unknown,
}

pub(super) struct BulkLoad<'r> {
    run: &'r FaultRun,
    rng: fastrand::Rng,
    keys: Vec<(String, KeyState)>,
    stream: String,
    /// Random text, so that snapshots do not compress it.
    value: String,
}

fn is_error(reply: &RespValue) -> bool {
    matches!(reply, RespValue::Error(_))
}

/// Sends a pipeline and returns its replies, in which each error is `OOM`.
fn call_all<S: AsRef<str>>(
    primary: &mut Connection,
    requests: impl IntoIterator<Item = impl AsRef<[S]>>,
) -> Option<Vec<RespValue>> {
    let requests: Vec<_> = requests.into_iter().collect();
    primary.send(&requests)?;
    let replies: Vec<_> = requests.iter().map(|_| primary.reply()).collect::<Option<_>>()?;
    for error in replies.iter().filter(|reply| is_error(reply)).map(show) {
        if REDIRECTIONS.iter().any(|code| error.starts_with(code)) {
            return None;
        }
        assert!(error.contains("OOM "), "{}: {error}", requests[0].as_ref()[0].as_ref());
    }
    Some(replies)
}

impl<'r> BulkLoad<'r> {
    /// A load whose keys are in the slots that `is_own` accepts.
    pub(super) fn new(run: &'r FaultRun, is_own: impl Fn(SlotId) -> bool) -> Self {
        let names = (0_u32..).map(|number| format!("bulk:{number}"));
        let mut names = names.filter(|name| is_own(SlotId::of(name.as_bytes())));
        let stream = names.next().expect("a name");
        let names = names.take(run.config.bulk_bytes / run.config.value_len);
        let keys = names.map(|name| (name, KeyState::Absent)).collect();
        let mut rng = fastrand::Rng::with_seed(run.seed);
        let value = (0..run.config.value_len.max(ENTRY_LEN)).map(|_| rng.alphanumeric()).collect();
        Self { run, rng, keys, stream, value }
    }

    /// Writes until the limit takes effect, and then changes values that may be cold or evicted.
    pub(super) fn reach_limit(&mut self, primary: &mut Connection) -> Option<()> {
        let effect = self.run.config.effect;
        self.delete_some(primary)?;
        if effect == LimitEffect::ColdData {
            let add = ["XADD", &self.stream, "*", "data", &self.value[..ENTRY_LEN]];
            for _ in 0..STREAM_PIPELINES {
                call_all(primary, [add; PIPELINE_BYTES / ENTRY_LEN])?;
            }
        }
        let is_refused = self.fill(primary)?;
        call_all(primary, self.keys.iter().map(|(key, _)| ["EXPIRE", key, TTL]))?;
        let hot = self.keys.iter().take(HOT_KEYS);
        call_all(primary, hot.map(|(key, _)| ["EVAL", EXTEND, "1", key]))?;
        self.trim_stream(primary)?;
        self.verify(primary)?;
        let info = show(&primary.call("INFO persistence")?);
        let is_reached = match effect {
            LimitEffect::None => !is_refused,
            LimitEffect::Refusal => is_refused,
            LimitEffect::Eviction => self.keys.iter().any(|(_, state)| *state == KeyState::Absent),
            LimitEffect::ColdData => info_field(&info, "eagle_cold_bytes") != "0",
        };
        assert!(is_reached, "the limit does not have the effect {effect:?}");
        Some(())
    }

    /// Writes all missing keys, or until a whole pipeline is refused. Returns whether any was.
    fn fill(&mut self, primary: &mut Connection) -> Option<bool> {
        let (value, mut is_refused) = (self.value[..self.run.config.value_len].to_owned(), false);
        let missing = (0..self.keys.len()).filter(|at| self.keys[*at].1 != KeyState::Present);
        for batch in missing.collect::<Vec<_>>().chunks(PIPELINE_BYTES / value.len()) {
            batch.iter().for_each(|at| self.keys[*at].1 = KeyState::Unknown);
            let sets = batch.iter().map(|at| ["SET", &self.keys[*at].0, &value, "EX", TTL]);
            let replies = call_all(primary, sets)?;
            self.record(batch, &replies, KeyState::Present);
            is_refused |= replies.iter().any(is_error);
            if replies.iter().all(is_error) {
                break;
            }
            call_all(primary, self.keys.iter().take(HOT_KEYS).map(|(key, _)| ["TOUCH", key]))?;
        }
        Some(is_refused)
    }

    /// Trims the stream in about the largest steps that the primary accepts.
    fn trim_stream(&self, primary: &mut Connection) -> Option<()> {
        let mut call = |line: String| call_all(primary, [words(&line)])?.pop();
        let mut len: usize =
            show(&call(format!("XLEN {}", self.stream))?).parse().expect("a length");
        let mut step = len;
        while len > 0 {
            let rest = len.saturating_sub(step);
            if is_error(&call(format!("XTRIM {} MAXLEN {rest}", self.stream))?) {
                step = step * 3 / 4;
                assert!(step > 0, "each XTRIM is refused");
            } else {
                len = rest;
            }
        }
        Some(())
    }

    /// Checks the keys, and deletes a third of them.
    pub(super) fn delete_some(&mut self, primary: &mut Connection) -> Option<()> {
        self.verify(primary)?;
        let chosen: Vec<usize> = (0..self.keys.len()).filter(|_| self.rng.u8(..3) == 0).collect();
        chosen.iter().for_each(|at| self.keys[*at].1 = KeyState::Unknown);
        let replies = call_all(primary, chosen.iter().map(|at| ["UNLINK", &self.keys[*at].0]))?;
        self.record(&chosen, &replies, KeyState::Absent);
        // Shortly after a crash, a full pool may refuse deletes.
        (!replies.iter().any(is_error)).then_some(())
    }

    fn record(&mut self, keys: &[usize], replies: &[RespValue], state: KeyState) {
        for (at, _) in keys.iter().zip(replies).filter(|(_, reply)| !is_error(reply)) {
            self.keys[*at].1 = state;
        }
        let count = replies.iter().filter(|reply| !is_error(reply)).count();
        self.run.count("writes acknowledged: bulk", count);
    }

    /// Checks that each value is whole or absent, and absent only if it was deleted or evicted.
    pub(super) fn verify(&mut self, primary: &mut Connection) -> Option<()> {
        let evicts = self.run.config.effect == LimitEffect::Eviction;
        let replies = call_all(primary, self.keys.iter().map(|(key, _)| ["STRLEN", key]))?;
        for ((key, state), reply) in self.keys.iter_mut().zip(replies) {
            let len: usize = show(&reply).parse().expect("a length");
            assert!(len == 0 || len >= self.run.config.value_len, "{key} is torn: {len} bytes");
            let found = if len == 0 { KeyState::Absent } else { KeyState::Present };
            // A power loss may undo an eviction.
            let is_right = evicts || [found, KeyState::Unknown].contains(state);
            assert!(is_right, "a write is lost: {key} was {state:?}, and is {found:?}");
            *state = found;
        }
        Some(())
    }
}
