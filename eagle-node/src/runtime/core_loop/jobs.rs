//! Background jobs in the core loop: the core submits them, other threads run them, and the core
//! gets their results.

use std::sync::mpsc::Sender;

use super::CoreLoop;
use crate::{
    core::{event::CoreEvent, jobs::BackgroundJob},
    origin::TurnTime,
};

/// A job's result: the core's number for the command, and an integer for the reply or an error.
pub(crate) type JobResult = (u32, Result<i64, String>);

/// A job, and the channel for its result.
#[derive(Debug)]
pub(crate) struct SubmittedJob {
    pub(crate) job: BackgroundJob,
    pub(crate) reply_to: Sender<JobResult>,
}

impl CoreLoop {
    /// Passes the results of finished jobs to the core.
    pub(super) fn take_job_results(&mut self, now: TurnTime) -> bool {
        let before = self.pending_jobs;
        while self.pending_jobs > 0
            && let Ok((command_id, result)) = self.job_results.1.try_recv()
        {
            self.pending_jobs -= 1;
            self.core.step(
                CoreEvent::JobDone { fan_out: command_id, result },
                now,
                &mut self.actions,
            );
        }
        self.pending_jobs < before
    }

    /// Submits a job. Its result arrives in a later iteration of the loop.
    pub(super) fn send_job(&mut self, job: BackgroundJob) {
        self.pending_jobs += 1;
        (self.submit_job)(SubmittedJob { job, reply_to: self.job_results.0.clone() });
    }
}
