//! The second check of a command that has waited: for locks, the disk, memory or another core.
//!
//! **A command runs with the permissions that its user has when it gets its keys.** Otherwise it
//! could read a write that follows the reply to `ACL SETUSER`. A transaction has its keys from its
//! start, so its commands are not checked again.
//!
//! A core may not have loaded a change yet, so this check reads the node's newest configuration.

use std::sync::Arc;

use ahash::AHashMap;
use eagle_resp::Args;

use crate::{
    acl::{AclDenial, AclUser},
    core::{
        Core, dispatch::checks::denial_line, metrics::errors::EXEC_ABORTED,
        rpc::merge::encode_error, transaction::fan_out::FanOut,
    },
    engine::request::{PeerRequest, RequestContext, RequestKind, RequestMeta, RequestScope},
    origin::{ConnId, CoreId, NO_CLIENT, TurnTime},
    table,
};

/// The newest users by their IDs. It is only filled once a request has missed a change.
#[derive(Debug, Default)]
pub(crate) struct NewestUsers {
    acl_version: u64,
    by_id: AHashMap<u64, Arc<AclUser>>,
}

/// The error for a command that its client may no longer run.
fn late_denial_line(meta: &RequestMeta, user: &AclUser, denied: AclDenial) -> Vec<u8> {
    match meta.user_id == AclUser::ANONYMOUS_ID && user.id() == AclUser::NO_ID {
        true => b"NOAUTH Authentication required.".into(),
        false => denial_line(user.name(), table::row(meta.spec), denied),
    }
}

impl Core {
    /// Whether the users have changed since a client's command was checked.
    #[inline]
    pub(crate) fn is_check_outdated(&self, meta: &RequestMeta) -> bool {
        meta.config_version < self.shared.acl_version()
            && meta.scope == RequestScope::Command
            && meta.user_id != AclUser::NO_ID
    }

    /// The newest version of the user of a request. A deleted user has no permissions.
    pub(crate) fn newest_user(&mut self, meta: &RequestMeta) -> Arc<AclUser> {
        let (users, version) = (&mut self.ongoing.newest_users, self.shared.acl_version());
        if std::mem::replace(&mut users.acl_version, version) != version {
            let acl = &self.shared.config().1.acl;
            let anonymous = Some(acl.default_user()).filter(|it| it.allows_passwordless_login());
            let all = acl.users().map(|user| (user.id(), user));
            let all = all.chain(anonymous.map(|user| (AclUser::ANONYMOUS_ID, user)));
            users.by_id = all.map(|(id, user)| (id, user.clone())).collect();
        }
        users.by_id.get(&meta.user_id).cloned().unwrap_or_else(|| AclUser::deleted(b"").into())
    }

    /// Checks a command against its user's present permissions, and the present search indexes.
    fn find_denial(
        &mut self,
        conn: ConnId,
        meta: &RequestMeta,
        args: Args<'_>,
    ) -> Option<(Arc<AclUser>, AclDenial)> {
        let user = match self.is_check_outdated(meta) {
            true => self.newest_user(meta),
            false => self.sessions.get(conn).filter(|it| it.access.is_restricted)?.user.clone(),
        };
        // The parts of `SCAN` have no row. Its reply is checked instead.
        let row = table::find_row(meta.spec)?;
        let denied = user.check(row, args, meta.db, self.engine.shard.catalog()).err()?;
        Some((user, denied))
    }

    /// Refuses a request with an outdated check if its user has lost the permission, and returns
    /// whether it did. The client's core checks the commands that lock keys.
    #[cold]
    pub(crate) fn refuse_if_denied(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) -> bool {
        let RequestContext { meta, args, .. } = context;
        let runs = request.kind.is_single_command() || request.kind == RequestKind::RunBlocking;
        let Some((user, denied)) = self.find_denial(request.conn, meta, *args).filter(|_| runs)
        else {
            return false;
        };
        let is_exec = request.shipped.as_ref().is_some_and(|shipped| shipped.is_exec());
        let line = late_denial_line(meta, &user, denied);
        let line = [if is_exec { EXEC_ABORTED } else { "" }, &String::from_utf8_lossy(&line)];
        self.refuse_request(from, request, *args, (None, &line.concat()), None);
        self.send_request(from, request.request_id, request.conn, RequestKind::LogDenial, context);
        true
    }

    /// The error reply if a client of this core may not run a command. The ACL log records it.
    pub(crate) fn denial_reply(
        &mut self,
        conn: ConnId,
        meta: &RequestMeta,
        args: Args<'_>,
        now: TurnTime,
    ) -> Option<Vec<u8>> {
        let (user, denied) = self.find_denial(conn, meta, args)?;
        let row = table::row(meta.spec);
        if user.id() != AclUser::NO_ID
            && let Some(session) = self.sessions.take(conn)
        {
            self.log_denied_command(&session, user.name(), (row, args), denied, now);
            self.sessions.put_back(session);
        }
        Some(encode_error(late_denial_line(meta, &user, denied)))
    }

    /// The same for the client's *fan-out*: a command that awaits other cores or a background job.
    pub(crate) fn fan_out_denial_reply(
        &mut self,
        client: ConnId,
        index: u32,
        now: TurnTime,
    ) -> Option<Vec<u8>> {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let (meta, args) = (fan_out.meta, std::mem::take(&mut fan_out.args));
        let reply = self.denial_reply(client, &meta, args.as_args(), now);
        self.ongoing.fan_outs[index as usize].args = args;
        reply
    }

    /// The same, but only if its check is outdated.
    #[inline]
    pub(crate) fn recheck_permissions(&mut self, index: u32, now: TurnTime) -> Option<Vec<u8>> {
        let FanOut { conn, ref meta, .. } = self.ongoing.fan_outs[index as usize];
        self.is_check_outdated(meta).then(|| self.fan_out_denial_reply(conn, index, now))?
    }

    /// Whether the node serves keys, but a revocation may have replied without it.
    fn has_lost_user_lease(&self, now: TurnTime) -> bool {
        let view = self.slot_view.as_ref().and_then(|slots| slots.view());
        view.is_some_and(|view| view.topology.may_serve_keys(view.me)) && !self.has_user_lease(now)
    }

    fn lease_error(&self) -> &'static str {
        match self.config.cluster.is_failover_group() {
            true => "MASTERDOWN This node does not reach a majority of its group",
            false => "CLUSTERDOWN The cluster is down",
        }
    }

    /// The error reply for a client's write that has waited for its locks until then.
    pub(crate) fn recheck_lease(&self, conn: ConnId, now: TurnTime) -> Option<Vec<u8>> {
        let may_be_revoked = || match self.sessions.get(conn) {
            Some(session) => self.may_have_revoked(session, now.mono_us),
            // A command outlives its connection.
            None => conn != NO_CLIENT && !self.shared.cluster.are_users_confirmed(now.mono_us),
        };
        (self.has_lost_user_lease(now) && may_be_revoked())
            .then(|| encode_error(self.lease_error()))
    }

    /// Refuses such a write if it has waited on its shard, and returns whether it did.
    pub(crate) fn refuse_without_lease(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        &RequestContext { meta, args, now, .. }: &RequestContext<'_>,
    ) -> bool {
        let runs = request.kind.is_single_command() || request.kind == RequestKind::RunBlocking;
        let is_refused = runs
            && meta.spec.writes()
            && meta.scope == RequestScope::Command
            && meta.user_id != AclUser::NO_ID
            && self.has_lost_user_lease(now)
            && !self.shared.cluster.are_users_confirmed(now.mono_us);
        if is_refused {
            self.refuse_request(from, request, args, (None, self.lease_error()), None);
        }
        is_refused
    }

    /// Whether [`Self::recheck_command`] might refuse a woken client. If not, its shard may run it.
    pub(crate) fn needs_recheck(&self, meta: &RequestMeta, now: TurnTime) -> bool {
        self.is_check_outdated(meta)
            || self.has_lost_user_lease(now)
            || self.server_state_error(meta.spec).is_some()
    }

    /// The error reply for a woken client that has its locks, if a new request would be refused.
    pub(crate) fn recheck_command(&mut self, index: u32, now: TurnTime) -> Option<Vec<u8>> {
        let FanOut { conn, meta, .. } = self.ongoing.fan_outs[index as usize];
        self.recheck_permissions(index, now).or_else(|| self.recheck_lease(conn, now)).or_else(
            || {
                let line = self.server_state_error(meta.spec).or_else(|| {
                    self.engine.admit_command(meta.spec.flags, meta.source, meta.scope).err()
                });
                line.map(encode_error)
            },
        )
    }
}
