//! Background jobs in the core loop: the core submits them, other threads run them, and the core
//! gets their results.

use std::sync::mpsc::Sender;

use super::CoreLoop;
use crate::{
    core::{event::Event, jobs::BackgroundJob},
    origin::Now,
};

/// A job's result: the core's number for the command, and an integer for the reply or an error.
pub(crate) type Answer = (u32, Result<i64, String>);

/// A job, and the channel for its result.
#[derive(Debug)]
pub(crate) struct Sent {
    pub(crate) job: BackgroundJob,
    pub(crate) answer: Sender<Answer>,
}

impl CoreLoop {
    /// Passes the results of finished jobs to the core.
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

    /// Submits a job. Its result arrives in a later turn.
    pub(super) fn send_job(&mut self, job: BackgroundJob) {
        self.jobs += 1;
        (self.job)(Sent { job, answer: self.answers.0.clone() });
    }
}
