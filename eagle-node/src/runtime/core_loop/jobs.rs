//! Errands in the core loop: the core sends them, the process does them, the core is told.

use std::sync::mpsc::Sender;

use super::CoreLoop;
use crate::{
    core::{event::Event, jobs::BackgroundJob},
    origin::Now,
};

/// What a core is answered: its number for the command, and a note for it or an error line.
pub(crate) type Answer = (u32, Result<i64, String>);

/// A job, and the way back.
#[derive(Debug)]
pub(crate) struct Sent {
    pub(crate) job: BackgroundJob,
    pub(crate) answer: Sender<Answer>,
}

impl CoreLoop {
    /// Tells the core what became of its jobs.
    pub(super) fn take_answers(&mut self, now: Now) -> bool {
        let before = self.jobs;
        while self.jobs > 0
            && let Ok((fan_out, result)) = self.answers.1.try_recv()
        {
            self.jobs -= 1;
            self.core.step(Event::Done { fan_out, result }, now, &mut self.actions);
        }
        self.jobs < before
    }

    /// Passes a job on; the answer comes in another turn.
    pub(super) fn send_job(&mut self, job: BackgroundJob) {
        self.jobs += 1;
        (self.job)(Sent { job, answer: self.answers.0.clone() });
    }
}
