//! Describes a failover group's nodes as Sentinel describes its *instances*: the primary, the
//! replicas and the other Sentinels. Each node with a `sentinel-port` counts as a Sentinel.
//!
//! The fields and their order are those of Redis 8. Those that measure a Sentinel's own pings are
//! 0, and `runid` is the node ID.

use std::net::IpAddr;

use crate::{
    config::{Config, EndpointType},
    discovery::group::GroupSnapshot,
    shared::cluster::failover_group::{GroupMember, MemberRole},
};

/// The names and values that describe an instance.
pub(super) type InstanceFields = Vec<(&'static str, String)>;

/// Sentinel's default for `failover-timeout`, in milliseconds. Nothing here depends on it.
const FAILOVER_TIMEOUT_MS: u64 = 180_000;
/// The default of `replica-priority`. 0 means that a replica is never promoted.
const REPLICA_PRIORITY: u32 = 100;

/// The group as it is shown to one client.
pub(super) struct GroupDescription<'a> {
    pub(super) group: &'a GroupSnapshot,
    pub(super) config: &'a Config,
    /// The address that the client connected to.
    pub(super) local_ip: IpAddr,
    /// The client uses TLS, so it gets TLS ports.
    pub(super) uses_tls: bool,
}

impl GroupDescription<'_> {
    /// The host and port at which a node serves data.
    pub(super) fn address(&self, member: &GroupMember) -> (String, u16) {
        let addresses = &member.addresses;
        let prefers_name = self.config.cluster.endpoint == EndpointType::Hostname;
        let host = if prefers_name && !addresses.hostname.is_empty() {
            addresses.hostname.clone()
        } else if addresses.host.is_empty() {
            // A node learns its address from the others, so this one is alone.
            self.local_ip.to_string()
        } else {
            addresses.host.clone()
        };
        let has_tls_port = addresses.tls_port > 0 && (self.uses_tls || addresses.port == 0);
        (host, if has_tls_port { addresses.tls_port } else { addresses.port })
    }

    /// Sentinel's name for a replica.
    pub(super) fn replica_name(&self, member: &GroupMember) -> String {
        match self.address(member) {
            (host, port) if host.contains(':') => format!("[{host}]:{port}"),
            (host, port) => format!("{host}:{port}"),
        }
    }

    /// Whether clients should avoid a node. They do not look at `master-link-status`, so a replica
    /// that may lack acknowledged writes counts as down.
    pub(super) fn is_down(&self, member: &GroupMember) -> bool {
        let is_behind = member.role == MemberRole::Replica && !member.is_in_sync;
        !member.is_up || is_behind
    }

    /// The majority of the Raft voters.
    pub(super) fn quorum(&self) -> usize {
        self.group.status.members.iter().filter(|member| member.is_voter).count() / 2 + 1
    }

    /// The other nodes that have a `sentinel-port`.
    pub(super) fn other_sentinels(&self) -> impl Iterator<Item = &GroupMember> {
        let status = &self.group.status;
        status.members.iter().filter(|of| of.id != status.me && of.addresses.sentinel_port > 0)
    }

    /// `None` while the group forms.
    pub(super) fn primary_fields(&self) -> Option<InstanceFields> {
        let status = &self.group.status;
        let primary = status.primary_member()?;
        let (address, is_down) = (self.address(primary), self.is_down(primary));
        let mut fields =
            self.common_fields(primary, status.name.clone(), address, "master", is_down);
        fields.extend(role_fields("master"));
        fields.extend([
            ("config-epoch", status.epoch.to_string()),
            ("num-slaves", status.replicas().count().to_string()),
            ("num-other-sentinels", self.other_sentinels().count().to_string()),
            ("quorum", self.quorum().to_string()),
            ("failover-timeout", FAILOVER_TIMEOUT_MS.to_string()),
            ("parallel-syncs", "1".to_owned()),
        ]);
        Some(fields)
    }

    pub(super) fn replica_fields(&self) -> Vec<InstanceFields> {
        let status = &self.group.status;
        let Some(primary) = status.primary_member() else { return Vec::new() };
        let (primary_host, primary_port) = self.address(primary);
        let describe = |replica: &GroupMember| {
            let (name, is_down) = (self.replica_name(replica), self.is_down(replica));
            let mut fields =
                self.common_fields(replica, name, self.address(replica), "slave", is_down);
            let priority = if replica.no_failover { 0 } else { REPLICA_PRIORITY };
            fields.extend(role_fields("slave"));
            fields.extend([
                ("master-link-down-time", "0".to_owned()),
                ("master-link-status", if replica.is_in_sync { "ok" } else { "err" }.to_owned()),
                ("master-host", primary_host.clone()),
                ("master-port", primary_port.to_string()),
                ("slave-priority", priority.to_string()),
                ("slave-repl-offset", replica.replication_offset.to_string()),
                ("replica-announced", "1".to_owned()),
            ]);
            fields
        };
        status.replicas().map(describe).collect()
    }

    pub(super) fn sentinel_fields(&self) -> Vec<InstanceFields> {
        let describe = |member: &GroupMember| {
            let address = (self.address(member).0, member.addresses.sentinel_port);
            let name = member.id.to_string();
            let mut fields = self.common_fields(member, name, address, "sentinel", !member.is_up);
            fields.extend(
                [("last-hello-message", "0"), ("voted-leader", "?"), ("voted-leader-epoch", "0")]
                    .map(|(name, value)| (name, value.to_owned())),
            );
            fields
        };
        self.other_sentinels().map(describe).collect()
    }

    /// The `Sentinel` section of `INFO`.
    pub(super) fn info_section(&self) -> String {
        let status = &self.group.status;
        let primary = status.primary_member().map(|primary| {
            let (host, port) = self.address(primary);
            format!(
                "master0:name={},status={},address={host}:{port},slaves={},sentinels={}\r\n",
                status.name,
                if self.is_down(primary) { "sdown" } else { "ok" },
                status.replicas().count(),
                1 + self.other_sentinels().count(),
            )
        });
        format!(
            "# Sentinel\r\nsentinel_masters:{}\r\nsentinel_tilt:0\r\n\
             sentinel_tilt_since_seconds:-1\r\nsentinel_total_tilt:0\r\n\
             sentinel_running_scripts:0\r\nsentinel_scripts_queue_length:0\r\n\
             sentinel_simulate_failure_flags:0\r\n{}",
            u8::from(primary.is_some()),
            primary.unwrap_or_default(),
        )
    }

    /// The fields that instances of each `kind` begin with.
    fn common_fields(
        &self,
        member: &GroupMember,
        name: String,
        (host, port): (String, u16),
        kind: &str,
        is_down: bool,
    ) -> InstanceFields {
        let down = if is_down { "s_down," } else { "" };
        let disconnected = if member.is_up { "" } else { ",disconnected" };
        let mut fields = vec![
            ("name", name),
            ("ip", host),
            ("port", port.to_string()),
            ("runid", member.id.to_string()),
            ("flags", format!("{down}{kind}{disconnected}")),
            ("link-pending-commands", "0".to_owned()),
            ("link-refcount", "1".to_owned()),
        ];
        let times = ["last-ping-sent", "last-ok-ping-reply", "last-ping-reply"];
        let times = times.into_iter().chain(is_down.then_some("s-down-time"));
        fields.extend(times.map(|name| (name, "0".to_owned())));
        fields.push(("down-after-milliseconds", self.config.failover_timeout_ms().to_string()));
        fields
    }
}

/// The fields that primaries and replicas have, but not Sentinels.
fn role_fields(role: &str) -> [(&'static str, String); 3] {
    [("info-refresh", "0"), ("role-reported", role), ("role-reported-time", "0")]
        .map(|(name, value)| (name, value.to_owned()))
}
