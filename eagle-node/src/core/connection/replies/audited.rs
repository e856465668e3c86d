//! The results of audited commands. A pending one is logged when its slot is filled, which also
//! happens if its reply is muted, or goes to a script.

use super::{ReplyQueue, ReplySlot};
use crate::{
    audit::{AuditOutcome, PendingAudit},
    core::metrics::errors::ReplyOrigin,
    table::CommandRow,
};

impl ReplyQueue {
    /// The start of the last error since [`Self::count_errors`].
    pub(crate) fn uncounted_error(&self) -> Option<&[u8]> {
        self.errors.last().map(|(_, line)| &line[..])
    }

    /// The slot of the audited command that has just been started, unless it has replied. Earlier
    /// ones have called [`Self::audit_slot`].
    pub(crate) fn unaudited_slot(&self, row: &CommandRow) -> Option<u32> {
        let (index, _) = self.slots.iter().enumerate().rfind(|(_, slot)| {
            matches!(slot, ReplySlot::Pending { origin: ReplyOrigin::Started(it), .. }
                if it.index == row.index)
        })?;
        let request = self.first_request.wrapping_add(index as u32);
        self.audits.iter().all(|(other, _)| *other != request).then_some(request)
    }

    /// Logs an action once this slot is filled.
    pub(crate) fn audit_slot(&mut self, request: u32, audit: PendingAudit) {
        self.audits.push((request, audit));
    }

    /// Logs the action that waits for this reply, if there is one.
    #[cold]
    pub(super) fn finish_audit(&mut self, request: u32, reply: &[u8]) {
        if let Some(at) = self.audits.iter().position(|(other, _)| *other == request) {
            self.audits.remove(at).1.finish(AuditOutcome::from_error(reply.strip_prefix(b"-")));
        }
    }
}
