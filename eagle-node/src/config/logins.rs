//! The logins with which a server authenticates to its primary and to other nodes.

use super::{Config, value::SecretBytes};
use crate::acl::{Acl, DEFAULT_USER};

/// A user with its password in plain text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlainLogin {
    /// The user's name.
    pub user: Vec<u8>,
    /// Its password.
    pub password: SecretBytes,
}

impl PlainLogin {
    /// An empty name is the default user.
    pub(crate) fn new(user: &[u8], password: &[u8]) -> Self {
        let user = if user.is_empty() { DEFAULT_USER } else { user };
        Self { user: user.to_vec(), password: SecretBytes(password.to_vec()) }
    }
}

impl Config {
    /// The user and password with which this server logs in to a primary or another node that does
    /// not know its key. In a cluster without `masterauth`, these are the default user and
    /// `requirepass`.
    #[must_use]
    pub fn node_credentials(&self) -> [&[u8]; 2] {
        match self.replica.password.is_empty() && self.cluster.has_control_plane() {
            true => [b"", &self.requirepass.0],
            false => [self.replica.user.as_bytes(), self.replica.password.as_bytes()],
        }
    }

    /// The logins by which a node without `cluster-secret` can join a cluster.
    pub(crate) fn join_logins(&self) -> Vec<PlainLogin> {
        let directives = [
            PlainLogin::new(self.replica.user.as_bytes(), self.replica.password.as_bytes()),
            PlainLogin::new(DEFAULT_USER, &self.requirepass.0),
        ];
        let mut logins = Vec::new();
        for login in directives.iter().chain(&self.cluster.admin_logins) {
            if !login.password.is_empty() && !logins.contains(login) {
                logins.push(login.clone());
            }
        }
        logins
    }

    /// On a node of a cluster, keeps the `>password` rules of the users who may change it. Each
    /// definition is a name with its rules. The ACL has only their hashes, which prove nothing.
    pub(super) fn keep_admin_logins(&mut self, definitions: &[Vec<&[u8]>]) {
        let logins = admin_logins(&self.acl, definitions);
        self.cluster.admin_logins =
            Vec::from_iter(logins.filter(|_| self.cluster.has_control_plane()));
    }
}

fn admin_logins(acl: &Acl, definitions: &[Vec<&[u8]>]) -> impl Iterator<Item = PlainLogin> {
    let definitions = definitions.iter().filter_map(|words| words.split_first());
    let logins = definitions.flat_map(|(name, rules)| {
        rules.iter().filter_map(|rule| Some(PlainLogin::new(name, rule.strip_prefix(b">")?)))
    });
    logins.filter(|login| acl.accepts_cluster_admin(&login.user, &login.password.0))
}
