//! The subcommand `job`, for jobs whose schedule the cluster stores.

mod control;
mod serve;

use clap::Subcommand;

use crate::failure::Failure;

#[derive(Subcommand)]
pub enum JobCommand {
    /// Wait for the slots of a job, and run a command for each that this host gets
    Serve(Box<serve::Serve>),
    /// Start an extra run of a job, or repeat one of its slots
    Trigger(control::Trigger),
    /// Keep a job's slots from starting until it is resumed
    Pause(control::Pause),
    /// Let a paused job start its future slots
    Resume(control::Resume),
}

impl JobCommand {
    pub async fn run(self) -> Result<u8, Failure> {
        match self {
            JobCommand::Serve(serve) => return serve.run().await,
            JobCommand::Trigger(trigger) => trigger.run().await?,
            JobCommand::Pause(pause) => pause.run().await?,
            JobCommand::Resume(resume) => resume.run().await?,
        }
        Ok(0)
    }
}
