//! What the node tells a shard about the origin of a command.

/// Options for executing a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecOptions {
    /// Whether a lookup counts as a use. False with `CLIENT NO-TOUCH`, and under an LRM policy.
    pub records_access: bool,
    /// Whether expired keys are removed on access, or only hidden. Must be true for a write.
    pub removes_expired: bool,
    /// Whether lookups count as hits and misses. False for the auxiliary steps of a command.
    pub counts_lookups: bool,
    /// Whether the command comes from another server. Keys then expire only when that server
    /// deletes them.
    pub is_replicated: bool,
    /// Whether the limits for clients do not apply, because another server has accepted it.
    pub ignores_limits: bool,
    /// Whether a slow command may continue in later turns ([`crate::offload`]).
    pub may_offload: bool,
    /// Whether a write may create a value that is too large for EagleDB 0.1.0.
    pub allows_oversized: bool,
    /// Whether a `COPY` or an `HPERSIST` that could fail in Redis is propagated as the new value.
    pub has_redis_replica: bool,
    /// Whether a script has called the command.
    pub is_in_script: bool,
}

impl Default for ExecOptions {
    fn default() -> Self {
        Self {
            records_access: true,
            removes_expired: true,
            is_replicated: false,
            ignores_limits: false,
            counts_lookups: true,
            may_offload: false,
            allows_oversized: true,
            has_redis_replica: false,
            is_in_script: false,
        }
    }
}
