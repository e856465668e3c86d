//! Simulates lending: an idle core may be asleep, in which case the sender of a light message runs
//! the core's turn immediately.

use std::{collections::VecDeque, mem};

use eagle_node::{
    core::{event::CoreActions, rpc::message::PeerMessage},
    origin::CoreId,
};

use super::SimNode;

/// Decides whether a core is asleep. It has its own RNG, so lending affects no other random choice.
#[derive(Debug)]
pub(super) struct SleepModel {
    rng: fastrand::Rng,
    /// The probability of being asleep, in quarters.
    quarters: u8,
}

impl SleepModel {
    /// With some seeds cores never sleep, and with others they always do.
    pub(super) fn from_seed(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x1E4D);
        Self { quarters: [0, 1, 2, 4][rng.usize(..4)], rng }
    }

    /// Makes idle cores sleep always or never.
    pub(super) fn force(&mut self, sleeps: bool) {
        self.quarters = if sleeps { 4 } else { 0 };
    }
}

impl SimNode {
    /// Runs the receiver of a message on the sender's thread.
    ///
    /// # Errors
    /// Returns the message if the receiver cannot be borrowed.
    pub(super) fn serve_lent(
        &mut self,
        from: usize,
        to: usize,
        message: Box<PeerMessage>,
    ) -> Result<(), Box<PeerMessage>> {
        let is_first = self.links.get(&(from, to)).is_none_or(VecDeque::is_empty);
        let can_borrow = is_first && message.is_light() && self.cores[to].may_be_lent_for(&message);
        if !can_borrow || self.lending.rng.u8(..4) >= self.lending.quarters {
            return Err(message);
        }
        self.path_counts.lent_messages += 1;
        let (now, mut actions) = (self.now(), CoreActions::default());
        if !self.cores[to].serve_as_borrower(CoreId(from as u16), message, now, &mut actions) {
            self.path_counts.wake(to);
        }
        self.execute_lent_actions(to, actions);
        Ok(())
    }

    /// Executes the actions of a core that another thread has run. That thread borrows no further
    /// core for its messages.
    pub(super) fn execute_lent_actions(&mut self, core: usize, actions: CoreActions) {
        let quarters = mem::take(&mut self.lending.quarters);
        let sender_actions = mem::replace(&mut self.actions, actions);
        self.execute_actions(core);
        (self.lending.quarters, self.actions) = (quarters, sender_actions);
    }
}
