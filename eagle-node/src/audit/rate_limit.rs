//! The limit on audit lines about denials, for one interval. Each host has a limit of its own, so
//! that one which guesses passwords hides no other.

/// The hosts that get lines of one kind. Those of all further hosts are only counted.
const HOSTS_MAX: usize = 16;

/// What was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DenialKind {
    Login,
    /// It was denied, or has failed.
    Action,
}

impl DenialKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Login => "failed-logins",
            Self::Action => "failed-actions",
        }
    }

    /// The lines per host. Failed logins are all alike, whereas each action may be another.
    fn lines_max(self) -> u64 {
        match self {
            Self::Login => 10,
            Self::Action => 100,
        }
    }
}

/// The denials of one kind from one host, or with `None` from all beyond [`HOSTS_MAX`].
#[derive(Debug)]
struct DenialCount {
    kind: DenialKind,
    host: Option<String>,
    count: u64,
}

impl DenialCount {
    fn omitted(&self) -> u64 {
        self.count.saturating_sub(if self.host.is_some() { self.kind.lines_max() } else { 0 })
    }
}

/// The denials of the current interval.
#[derive(Debug)]
pub(super) struct DenialLimiter(Vec<DenialCount>);

impl DenialLimiter {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    /// Counts a denial. Returns whether it gets a line.
    pub(super) fn admit(&mut self, kind: DenialKind, host: &str) -> bool {
        // The entry for further hosts is the last of its kind.
        let is_match =
            |it: &DenialCount| it.kind == kind && it.host.as_ref().is_none_or(|it| it == host);
        let at = self.0.iter().position(is_match).unwrap_or_else(|| {
            let has_room = self.0.iter().filter(|it| it.kind == kind).count() < HOSTS_MAX;
            self.0.push(DenialCount { kind, host: has_room.then(|| host.to_owned()), count: 0 });
            self.0.len() - 1
        });
        self.0[at].count += 1;
        self.0[at].omitted() == 0
    }

    /// How many denials have got no line, by kind and host.
    pub(super) fn omitted(&self) -> impl Iterator<Item = (DenialKind, Option<&str>, u64)> {
        let counts = self.0.iter().map(|it| (it.kind, it.host.as_deref(), it.omitted()));
        counts.filter(|(.., count)| *count > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::{DenialKind::*, *};

    #[test]
    fn each_denial_gets_a_line_or_is_counted() {
        // A busy host takes no lines from another host, or from another kind.
        let mut limiter = DenialLimiter::new();
        assert_eq!((0..1000).filter(|_| limiter.admit(Login, "a")).count(), 10);
        assert_eq!((0..100).filter(|host| limiter.admit(Login, &host.to_string())).count(), 15);
        assert!(limiter.admit(Login, "0") && limiter.admit(Action, "a"));
        let omitted: Vec<_> = limiter.omitted().collect();
        assert_eq!(omitted, [(Login, Some("a"), 990), (Login, None, 85)]);
    }
}
