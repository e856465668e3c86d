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
//! target another address. The users of an address share `USERS` adjacent buckets, so invented
//! names cannot fill any more.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
};

use ahash::RandomState;

use crate::origin::Peer;

/// The number of buckets in the table: 128 KiB.
const PLACES: usize = 4096;
/// The number of buckets that the users of an address share.
const USERS: usize = 16;
/// The number of wrong passwords that a bucket remembers.
const KNOWN: usize = 5;
/// The window of the rate limit.
const MINUTE_US: u64 = 60_000_000;

/// The password guesses of all cores' clients.
#[derive(Debug)]
pub struct Attempts {
    places: Box<[Guesses]>,
    hasher: RandomState,
}

/// The guesses from one address for one user.
#[derive(Debug, Default)]
struct Guesses {
    /// Until when they are used up, in monotonic microseconds.
    used_until_us: AtomicU64,
    /// Hashes of the most recent wrong passwords; 0 for none.
    known: [AtomicU32; KNOWN],
    /// How many were recorded.
    noted: AtomicU32,
}

const _: () = assert!(size_of::<Guesses>() == 32);

impl Guesses {
    fn is_used_up(&self, limit: u32, now_us: u64) -> bool {
        let used_us = self.used_until_us.load(Ordering::Relaxed).saturating_sub(now_us);
        used_us > MINUTE_US - MINUTE_US / u64::from(limit)
    }

    /// Remembers a wrong password. Returns false if it was already known.
    fn learn(&self, password: u32) -> bool {
        if self.known.iter().any(|known| known.load(Ordering::Relaxed) == password) {
            return false;
        }
        let at = self.noted.fetch_add(1, Ordering::Relaxed) as usize % KNOWN;
        self.known[at].store(password, Ordering::Relaxed);
        true
    }
}

impl Attempts {
    /// An empty table. `secret` is the key of the hash.
    #[must_use]
    pub fn new(secret: u64) -> Self {
        let places = (0..PLACES).map(|_| Guesses::default()).collect();
        let hasher = RandomState::with_seeds(
            secret,
            !secret,
            secret.rotate_left(17),
            secret.rotate_right(17),
        );
        Self { places, hasher }
    }

    /// Whether this client's address is locked out for this user. `limit` is in guesses per minute;
    /// 0 means unlimited.
    #[must_use]
    pub fn are_too_many(&self, peer: &Peer, user: &[u8], limit: u32, now_us: u64) -> bool {
        limit > 0 && self.place(peer, user).is_some_and(|place| place.is_used_up(limit, now_us))
    }

    /// Records a failed login. Returns whether the address is now locked out.
    pub fn failed(
        &self,
        peer: &Peer,
        [user, password]: [&[u8]; 2],
        limit: u32,
        now_us: u64,
    ) -> bool {
        let Some(place) = self.place(peer, user).filter(|_| limit > 0) else { return false };
        // Include the user: the same string may be another user's password.
        let guess = self.hasher.hash_one((user, password)) as u32 | 1;
        if !place.learn(guess) {
            return false;
        }
        let later = |until_us: u64| Some(until_us.max(now_us) + MINUTE_US / u64::from(limit));
        place
            .used_until_us
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, later)
            .expect("there is a later time");
        place.is_used_up(limit, now_us)
    }

    fn place(&self, peer: &Peer, user: &[u8]) -> Option<&Guesses> {
        let Peer::Tcp { remote, .. } = peer else { return None };
        let network = match remote.ip().to_canonical() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 64) as u64,
        };
        let [first, next] = [self.hasher.hash_one(network), self.hasher.hash_one(user)];
        Some(&self.places[(first as usize % PLACES + next as usize % USERS) % PLACES])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(ip: &str) -> Peer {
        let remote = (ip.parse::<IpAddr>().unwrap(), 1).into();
        Peer::Tcp { remote, local: remote }
    }

    #[test]
    fn an_address_that_guesses_too_often_is_not_listened_to_for_a_while() {
        // With three per minute, the fourth is refused, and one more is allowed after twenty
        // seconds. The same network is affected, another address is not.
        let attempts = Attempts::new(1);
        let (one, same, other) = (peer("2001:db8::1"), peer("2001:db8::2"), peer("10.0.0.1"));
        let are_too_many =
            |peer, limit, now_us| attempts.are_too_many(peer, b"default", limit, now_us);
        for at_us in 0..3 {
            assert!(!are_too_many(&one, 3, at_us));
            assert_eq!(attempts.failed(&one, [b"default", &[at_us as u8]], 3, at_us), at_us == 2);
        }
        assert!(are_too_many(&one, 3, 10) && are_too_many(&same, 3, 10));
        assert!(!are_too_many(&other, 3, 10) && !are_too_many(&one, 0, 10));
        assert!(!are_too_many(&one, 3, 20_000_001));
        assert!(attempts.failed(&one, [b"default", b"another"], 3, 20_000_001));
        assert!(are_too_many(&one, 3, 20_000_002));
        let unix = Peer::Unix { path: String::new() };
        assert!(!attempts.failed(&unix, [b"default", b"x"], 1, 0));
        assert!(!attempts.are_too_many(&unix, b"default", 1, 0));
    }

    #[test]
    fn an_old_password_is_one_guess() {
        // Five clients retry five old passwords over and over, and lock nobody out. Nor does a
        // client that guesses for another user.
        let attempts = Attempts::new(1);
        let here = peer("10.0.0.1");
        for at_us in 0..1000 {
            assert!(!attempts.failed(&here, [b"default", &[at_us as u8 % 5]], 6, at_us));
        }
        assert!(!attempts.are_too_many(&here, b"default", 6, 1000));
        let locked = (0..6)
            .map(|guess| attempts.failed(&here, [b"admin", &[guess]], 6, 1000))
            .filter(|locked| *locked);
        assert_eq!(locked.count(), 1);
        assert!(attempts.are_too_many(&here, b"admin", 6, 1000));
        assert!(!attempts.are_too_many(&here, b"default", 6, 1000));
    }

    #[test]
    fn invented_names_lock_out_no_other_address() {
        // An address that guesses for a hundred thousand users only exhausts its own few buckets.
        let attempts = Attempts::new(1);
        let here = peer("10.0.0.1");
        let mut guesses = 0;
        for user in (0..100_000_u32).map(u32::to_le_bytes) {
            if !attempts.are_too_many(&here, &user, 10, 0) {
                attempts.failed(&here, [&user, b"x"], 10, 0);
                guesses += 1;
            }
        }
        assert_eq!(guesses, 10 * USERS);
        let used = attempts.places.iter().filter(|place| place.is_used_up(10, 0)).count();
        assert_eq!(used, USERS);
    }
}
