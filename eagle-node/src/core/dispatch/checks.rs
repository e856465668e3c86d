//! The checks before a command is executed, and their error replies.

use eagle_resp::{Args, Reply};
use eagle_shard::{
    error::Error,
    spec::{Flags, Indexes, Spec},
};

use crate::{
    acl::{Denied, log::Reason},
    core::{
        Core,
        call::NodeRun,
        cluster::redirect::SlotCheck,
        connection::Session,
        dispatch::context::{DecodedRequest, Flow},
    },
    origin::{ConnId, Now},
    table::{self, Row},
};

/// The error for a write while there are fewer good replicas than `min-replicas-to-write`.
pub(crate) const NO_REPLICAS: &str = "NOREPLICAS Not enough good replicas to write.";

impl Core {
    /// Checks the client's permissions, and whether this node serves the keys. Returns `Some` if
    /// the request was handled and must not be executed here.
    pub(super) fn check(
        &mut self,
        session: &mut Session,
        row: &Row,
        plan: &DecodedRequest,
        args: Args<'_>,
        now: Now,
    ) -> Option<Flow> {
        if session.is_limited
            && let Err(denied) = session.user.check(row, args, session.db, self.shard.catalog())
            // The database of a queued command is only known when it runs.
            && !(session.queues() && matches!(denied, Denied::Database(_)))
        {
            return Some(self.deny(session, row, args, denied, now));
        }
        if session.takes_redirects()
            && !session.keys_are_locked()
            && let Some(flow) = self.send_to_primary(session, row)
        {
            return Some(flow);
        }
        self.slots.as_ref()?;
        if self.is_fenced(session) {
            let error = Error::Line("TRYAGAIN The source has given up this MIGRATE");
            return Some(self.refuse(session, row, error));
        }
        if let Some(take) = &session.feeds {
            let is_taken = plan.key.is_none_or(|key| take.is_fed() && take.slots.has(key.slot));
            session.slot_check = SlotCheck::Free;
            let error = Error::Line("ERR This move of slots has ended");
            return (!is_taken).then(|| self.refuse(session, row, error));
        }
        if !session.keys_are_locked()
            && let Some(flow) = self.redirect(session, row, plan, args)
        {
            return Some(flow);
        }
        let why =
            row.spec.in_cluster.filter(|_| !session.queues()).and_then(|refuses| refuses(args));
        why.map(|line| self.refuse(session, row, Error::Line(line)))
    }

    /// Redirects a command from this replica to its primary: writes, and also reads unless the
    /// client has sent `READONLY`.
    #[cold]
    fn send_to_primary(&mut self, session: &mut Session, row: &Row) -> Option<Flow> {
        let is_exec = matches!(self.run_of(row), Some(NodeRun::Transaction));
        let writes = row.spec.writes() || is_exec && session.queues_writes();
        let reads = row.spec.flags.contains(Flags::READONLY) && !session.reads_replicas;
        let primary = &self.config.replica.of;
        if primary.is_empty() || self.slots.is_some() || !(writes || reads) {
            return None;
        }
        let line = format!("REDIRECT {}", primary.replace(' ', ":"));
        if is_exec {
            self.discard_transaction(session);
        }
        self.metrics.stats.rejected_call(row);
        Some(self.refuse_bytes(session, Some(row), line.as_bytes()))
    }

    /// The error if the server's state currently forbids this command.
    #[inline]
    pub(crate) fn why_not_now(&self, spec: &Spec) -> Option<&'static str> {
        self.why_not_with(spec.flags)
    }

    /// The error if the server's state currently forbids commands with these flags.
    #[inline]
    pub(crate) fn why_not_with(&self, flags: Flags) -> Option<&'static str> {
        let writes = flags.contains(Flags::WRITE);
        if self.node_loads() && !flags.contains(Flags::LOADING) {
            return Some("LOADING Redis is loading the dataset in memory");
        }
        if self.ongoing.pause.is_final() && writes {
            return Some("ERR the server is shutting down");
        }
        let replica = &self.config.replica;
        if replica.of.is_empty() {
            return (writes && self.lacks_replicas()).then_some(NO_REPLICAS);
        }
        let is_stale = self.refuses_stale_data() && !flags.contains(Flags::STALE);
        if replica.is_read_only && writes {
            return Some("READONLY You can't write against a read only replica.");
        }
        is_stale.then_some(
            "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        )
    }

    /// Whether this server is a primary with fewer good replicas than `min-replicas-to-write`.
    #[inline]
    pub(crate) fn lacks_replicas(&self) -> bool {
        let replica = &self.config.replica;
        replica.least > 0
            && replica.of.is_empty()
            && self.shared.replicas.good() < replica.least as usize
    }

    /// Whether this server is a replica that serves no data, because its link is down.
    #[inline]
    pub(crate) fn refuses_stale_data(&self) -> bool {
        let replica = &self.config.replica;
        !replica.serves_stale && !replica.of.is_empty() && !self.shared.following.is_up()
    }

    /// The error reply for a command that has waited and may no longer run. Permissions, slots or
    /// the server's role may have changed since it started.
    pub(crate) fn why_refused_by_now(&mut self, index: u32, now: Now) -> Option<Vec<u8>> {
        let fan_out = &self.ongoing.fan_outs[index as usize];
        let (conn, terms, args) = (fan_out.conn, fan_out.terms, fan_out.args.clone());
        let (row, args) = (table::row(terms.spec), args.as_args());
        let session = self.sessions.take(conn)?;
        let line = match session.user.check(row, args, terms.db, self.shard.catalog()) {
            Err(denied) => Some(self.denial(&session, row, args, denied, now)),
            Ok(()) => {
                let obstacle = self.why_not_now(terms.spec).map(Error::Line);
                let error = obstacle.or_else(|| self.admit_whole(terms.spec).err());
                error.map(|error| {
                    let mut line = String::new();
                    error.write(&mut line);
                    line.into_bytes()
                })
            }
        };
        self.sessions.put_back(session);
        let line = line?;
        self.metrics.stats.rejected_begun_call(row);
        self.metrics.stats.error(Some(row), &line);
        let mut reply = Vec::new();
        Reply::new(&mut reply, terms.protocol).error_bytes(&line);
        Some(reply)
    }

    /// Whether a client may continue a command that takes several turns. The index name may refer
    /// to other keys by now.
    pub(crate) fn is_still_allowed(&self, client: ConnId, index: u32) -> bool {
        let fan_out = &self.ongoing.fan_outs[index as usize];
        let (terms, args) = (fan_out.terms, fan_out.args.as_args());
        let session = self.sessions.get(client).filter(|session| session.is_limited);
        session.is_none_or(|session| {
            let row = table::row(terms.spec);
            session.user.check(row, args, terms.db, self.shard.catalog()).is_ok()
        })
    }

    /// Refuses a command for which the session's user has no permission.
    #[cold]
    fn deny(
        &mut self,
        session: &mut Session,
        row: &Row,
        args: Args<'_>,
        denied: Denied,
        now: Now,
    ) -> Flow {
        if let Denied::Option(_) = denied {
            self.metrics.stats.failed_call(row);
        } else {
            self.metrics.stats.rejected_call(row);
        }
        let line = self.denial(session, row, args, denied, now);
        self.refuse_bytes(session, Some(row), &line)
    }

    /// Builds the error line for a denied command, and records the denial in the ACL log.
    fn denial(
        &mut self,
        session: &Session,
        row: &Row,
        args: Args<'_>,
        denied: Denied,
        now: Now,
    ) -> Vec<u8> {
        let name = session.user.name().to_vec();
        let command = row.spec.name.as_bytes();
        let database;
        let (reason, object, line) = match denied {
            Denied::Command => {
                let line = [
                    b"NOPERM User ",
                    &name[..],
                    b" has no permissions to run the '",
                    command,
                    b"' command",
                ];
                (Reason::Command, command, line.concat())
            }
            Denied::Database(db) => {
                database = db.map_or_else(|| "all".to_owned(), |db| db.to_string());
                let line = b"NOPERM No permissions to access a database".to_vec();
                (Reason::Database, database.as_bytes(), line)
            }
            Denied::Key(index) => {
                (Reason::Key, &args[index], b"NOPERM No permissions to access a key".to_vec())
            }
            Denied::Index => {
                let line = b"NOPERM User does not have the required permissions to query the index";
                let place = match row.spec.indexes {
                    Indexes::Named([.., last]) => *last,
                    _ => 1,
                };
                (Reason::Key, &args[place], line.to_vec())
            }
            Denied::Channel(index) => (
                Reason::Channel,
                &args[index],
                b"NOPERM No permissions to access a channel".to_vec(),
            ),
            Denied::Option(option) => {
                let line = format!(
                    "ERR {option} option of SORT denied due to insufficient ACL permissions."
                );
                return line.into_bytes();
            }
        };
        self.note_denied(session, row.spec, reason, [object, &name], now);
        line
    }

    pub(crate) fn refuse(&mut self, session: &mut Session, row: &Row, error: Error) -> Flow {
        self.metrics.stats.rejected_call(row);
        self.error(session, row, error)
    }

    /// Refuses a started command for lack of memory. It also counts as a call.
    pub(crate) fn refuse_begun(&mut self, session: &mut Session, row: &Row, error: Error) -> Flow {
        self.metrics.stats.rejected_begun_call(row);
        self.error(session, row, error)
    }

    /// Replies with the error that a command failed with.
    pub(crate) fn fail(&mut self, session: &mut Session, row: &Row, error: Error) -> Flow {
        self.metrics.stats.failed_call(row);
        self.error(session, row, error)
    }

    fn error(&mut self, session: &mut Session, row: &Row, error: Error) -> Flow {
        let mut line = String::new();
        error.write(&mut line);
        self.refuse_bytes(session, Some(row), line.as_bytes())
    }

    pub(crate) fn refuse_bytes(
        &mut self,
        session: &mut Session,
        row: Option<&Row>,
        line: &[u8],
    ) -> Flow {
        session.spoil_transaction();
        self.metrics.stats.error(row, line);
        let protocol = session.protocol;
        session.replies.now(|out| {
            Reply::new(out, protocol).error_bytes(line);
            None
        });
        Flow::Next
    }
}
