//! Rate limiting of password guesses by source address and user, so that nobody can guess at the
//! speed of the server.
//!
//! A guess is a wrong password that was not tried recently. So a client that retries an old
//! password counts as one guess, and locks nobody out. An address may make a limited number of
//! guesses per minute and user, in a burst or spread out. After that its logins as that user are
//! refused for a while, even with the right password (otherwise the reply would still confirm a
//! guess). Clients that are already logged in are unaffected. For IPv6 the address is the /64
//! network, because one host has all of it. Unix socket clients are not counted: the file mode
//! controls their access.
//!
//! Each bucket of a fixed-size, lock-free table holds the time until which its guesses are used up
//! (GCRA, the leaky bucket of ATM networks). A keyed hash selects the bucket, so an attacker cannot
//! target another address. The users of an address share `BUCKETS_PER_ADDRESS` adjacent buckets, so
//! invented names cannot fill any more.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
};

use ahash::RandomState;

use crate::origin::PeerAddr;

/// The number of buckets in the table: 128 KiB.
const BUCKETS: usize = 4096;
/// The number of buckets that the users of an address share.
const BUCKETS_PER_ADDRESS: usize = 16;
/// The number of wrong passwords that a bucket remembers.
const REMEMBERED_MAX: usize = 5;
/// The window of the rate limit.
const MINUTE_US: u64 = 60_000_000;

/// The password guesses of all cores' clients.
#[derive(Debug)]
pub(crate) struct LoginLimiter {
    buckets: Box<[GuessBucket]>,
    hasher: RandomState,
}

/// The guesses from one address for one user.
#[derive(Debug, Default)]
struct GuessBucket {
    /// Until when they are used up, in monotonic microseconds.
    used_until_us: AtomicU64,
    /// Hashes of the most recent wrong passwords; 0 for none.
    recent: [AtomicU32; REMEMBERED_MAX],
    /// How many were recorded.
    recorded: AtomicU32,
}

const _: () = assert!(size_of::<GuessBucket>() == 32);

impl GuessBucket {
    fn is_used_up(&self, limit: u32, now_us: u64) -> bool {
        let used_us = self.used_until_us.load(Ordering::Relaxed).saturating_sub(now_us);
        used_us > MINUTE_US - MINUTE_US / u64::from(limit)
    }

    /// Remembers a wrong password. Returns false if it was already known.
    fn remember(&self, password: u32) -> bool {
        if self.recent.iter().any(|recent| recent.load(Ordering::Relaxed) == password) {
            return false;
        }
        let at = self.recorded.fetch_add(1, Ordering::Relaxed) as usize % REMEMBERED_MAX;
        self.recent[at].store(password, Ordering::Relaxed);
        true
    }
}

impl LoginLimiter {
    /// An empty table. `secret` is the key of the hash.
    #[must_use]
    pub(crate) fn new(secret: u64) -> Self {
        let buckets = (0..BUCKETS).map(|_| GuessBucket::default()).collect();
        let hasher = RandomState::with_seeds(
            secret,
            !secret,
            secret.rotate_left(17),
            secret.rotate_right(17),
        );
        Self { buckets, hasher }
    }

    /// Whether this client's address is locked out for this user. `limit` is in guesses per minute;
    /// 0 means unlimited.
    #[must_use]
    pub(crate) fn is_locked_out(
        &self,
        peer: &PeerAddr,
        user: &[u8],
        limit: u32,
        now_us: u64,
    ) -> bool {
        limit > 0 && self.bucket(peer, user).is_some_and(|bucket| bucket.is_used_up(limit, now_us))
    }

    /// Records a failed login. Returns whether the address is now locked out.
    pub(crate) fn record_failure(
        &self,
        peer: &PeerAddr,
        [user, password]: [&[u8]; 2],
        limit: u32,
        now_us: u64,
    ) -> bool {
        let Some(bucket) = self.bucket(peer, user).filter(|_| limit > 0) else { return false };
        // Include the user: the same string may be another user's password.
        let guess = self.hasher.hash_one((user, password)) as u32 | 1;
        if !bucket.remember(guess) {
            return false;
        }
        let later = |until_us: u64| Some(until_us.max(now_us) + MINUTE_US / u64::from(limit));
        bucket
            .used_until_us
            .try_update(Ordering::Relaxed, Ordering::Relaxed, later)
            .expect("there is a later time");
        bucket.is_used_up(limit, now_us)
    }

    fn bucket(&self, peer: &PeerAddr, user: &[u8]) -> Option<&GuessBucket> {
        let PeerAddr::Tcp { remote, .. } = peer else { return None };
        let network = match remote.ip().to_canonical() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 64) as u64,
        };
        let [first, next] = [self.hasher.hash_one(network), self.hasher.hash_one(user)];
        Some(
            &self.buckets
                [(first as usize % BUCKETS + next as usize % BUCKETS_PER_ADDRESS) % BUCKETS],
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(ip: &str) -> PeerAddr {
        let remote = (ip.parse::<IpAddr>().unwrap(), 1).into();
        PeerAddr::Tcp { remote, local: remote }
    }

    #[test]
    fn address_that_guesses_too_often_is_locked_out_for_a_while() {
        // With three per minute, the fourth is refused, and one more is allowed after twenty
        // seconds. The same network is affected, another address is not.
        let limiter = LoginLimiter::new(1);
        let (one, same, other) = (peer("2001:db8::1"), peer("2001:db8::2"), peer("10.0.0.1"));
        let is_locked_out =
            |peer, limit, now_us| limiter.is_locked_out(peer, b"default", limit, now_us);
        for at_us in 0..3 {
            assert!(!is_locked_out(&one, 3, at_us));
            assert_eq!(
                limiter.record_failure(&one, [b"default", &[at_us as u8]], 3, at_us),
                at_us == 2
            );
        }
        assert!(is_locked_out(&one, 3, 10) && is_locked_out(&same, 3, 10));
        assert!(!is_locked_out(&other, 3, 10) && !is_locked_out(&one, 0, 10));
        assert!(!is_locked_out(&one, 3, 20_000_001));
        assert!(limiter.record_failure(&one, [b"default", b"another"], 3, 20_000_001));
        assert!(is_locked_out(&one, 3, 20_000_002));
        let unix = PeerAddr::Unix { path: String::new() };
        assert!(!limiter.record_failure(&unix, [b"default", b"x"], 1, 0));
        assert!(!limiter.is_locked_out(&unix, b"default", 1, 0));
    }

    #[test]
    fn an_old_password_is_one_guess() {
        // Five clients retry five old passwords over and over, and lock nobody out. Nor does a
        // client that guesses for another user.
        let limiter = LoginLimiter::new(1);
        let client = peer("10.0.0.1");
        for at_us in 0..1000 {
            assert!(!limiter.record_failure(&client, [b"default", &[at_us as u8 % 5]], 6, at_us));
        }
        assert!(!limiter.is_locked_out(&client, b"default", 6, 1000));
        let locked = (0..6)
            .map(|guess| limiter.record_failure(&client, [b"admin", &[guess]], 6, 1000))
            .filter(|locked| *locked);
        assert_eq!(locked.count(), 1);
        assert!(limiter.is_locked_out(&client, b"admin", 6, 1000));
        assert!(!limiter.is_locked_out(&client, b"default", 6, 1000));
    }

    #[test]
    fn invented_names_lock_out_no_other_address() {
        // An address that guesses for a hundred thousand users only exhausts its own few buckets.
        let limiter = LoginLimiter::new(1);
        let client = peer("10.0.0.1");
        let mut guesses = 0;
        for user in (0..100_000_u32).map(u32::to_le_bytes) {
            if !limiter.is_locked_out(&client, &user, 10, 0) {
                limiter.record_failure(&client, [&user, b"x"], 10, 0);
                guesses += 1;
            }
        }
        assert_eq!(guesses, 10 * BUCKETS_PER_ADDRESS);
        let used = limiter.buckets.iter().filter(|bucket| bucket.is_used_up(10, 0)).count();
        assert_eq!(used, BUCKETS_PER_ADDRESS);
    }
}
