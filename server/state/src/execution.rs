//! Applies one command in bounded steps, so that a large one blocks neither the thread nor readers.
//!
//! 1. Permissions, guards and compares are evaluated. They yield a refusal or a list of actions.
//! 2. The actions run. Their changes enter the index under the next revision, which no reader sees.
//! 3. [`Execution::finish`] assembles effects and writes, without the machine.
//! 4. [`Machine::commit`] makes the revision visible.
//!
//! No other command may be applied in between. Reads that only fill the response and are too large
//! for a step, or not in memory, are left to the member whose client waits for them
//! ([`DeferredReads`]).

mod actions;
mod draft;
mod emptied;
mod plan;
mod response;

use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;

use crate::compare::Comparison;
use crate::effort::{self, Effort};
use crate::level;
use crate::machine::{Machine, Position};
use crate::outcome::{Applied, Refusal};
use crate::records::{Fatal, Records};
use actions::Actions;
pub use draft::Commit;
use plan::{Plan, Planner};
pub use response::DeferredReads;

/// A command being applied.
pub struct Execution {
    position: Position,
    command: Command,
    phase: Phase,
}

#[expect(clippy::large_enum_variant, reason = "one exists at a time, and a box would slow every write")]
enum Phase {
    Start,
    Guards(Comparison),
    Compares(Planner),
    Actions(Actions),
    /// The command was refused or changes no keys.
    Done(Applied),
}

/// The result of a command, before it is visible.
pub struct Finished {
    pub applied: Applied,
    pub deferred: DeferredReads,
    pub commit: Commit,
}

impl Execution {
    pub fn new(position: Position, command: Command) -> Execution {
        Execution { position, command, phase: Phase::Start }
    }

    /// Executes the command until the `effort` budget runs out, or until it needs a record that must
    /// be loaded ([`Records::request`]). Returns true once [`Execution::finish`] can be called.
    pub fn step(
        &mut self,
        machine: &mut Machine,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<bool, Fatal> {
        loop {
            self.phase = match &mut self.phase {
                Phase::Start => self.authorize(machine),
                Phase::Guards(guards) => {
                    match guards.step(&self.command.guards, machine.index(), records, effort)? {
                        None => return Ok(false),
                        Some(false) => Phase::Done(machine.refused(Refusal::GuardFailed)),
                        Some(true) => self.dispatch(machine, effort)?,
                    }
                }
                Phase::Compares(planner) => match planner.step(machine, records, effort)? {
                    None => return Ok(false),
                    Some(plan) => self.start_actions(plan, machine, *effort),
                },
                Phase::Actions(actions) => return actions.step(machine, records, effort),
                Phase::Done(_) => return Ok(true),
            };
        }
    }

    /// Returns the result after [`Execution::step`] has returned true. Takes time in proportion to
    /// the number of changes.
    pub fn finish(self) -> Finished {
        match self.phase {
            Phase::Done(applied) => {
                Finished { applied, deferred: DeferredReads::default(), commit: Commit::default() }
            }
            Phase::Actions(actions) => actions.finish(),
            Phase::Start | Phase::Guards(_) | Phase::Compares(_) => {
                unreachable!("the command has steps left")
            }
        }
    }

    /// Checks permissions before everything else, so that a refusal reveals nothing about keys.
    fn authorize(&self, machine: &Machine) -> Phase {
        if self.command.operation.is_none() {
            return Phase::Done(machine.refused(Refusal::UnknownCommand));
        }

        let access = machine.access(self.command.author.as_ref());
        match access.and_then(|access| access.check_command(&self.command, machine.leases())) {
            Ok(()) => Phase::Guards(Comparison::at(machine.revision())),
            Err(refusal) => Phase::Done(machine.refused(refusal.into())),
        }
    }

    /// Checks the alarms, then plans the operation, or applies it at once if it changes no keys.
    fn dispatch(&mut self, machine: &mut Machine, effort: &mut Effort) -> Result<Phase, Fatal> {
        let operation =
            self.command.operation.take().expect("authorize refuses a command without an operation");
        let author = self.command.author.as_ref();

        // The server's own services are exempt from NOSPACE, so that locks can be handed over.
        let is_internal = author.is_none() || self.command.claims.is_some();
        let is_exempt = is_internal && machine.level() >= level::INTERNAL_HISTORY;
        if let Err(refusal) = machine.alarms().check(&operation, is_exempt) {
            return Ok(Phase::Done(machine.refused(refusal)));
        }

        effort.spend(effort::VISIT);
        let plan = match operation {
            Operation::Put(put) => Plan::put(put, machine),
            Operation::DeleteRange(delete) => Ok(Plan::delete_range(delete)),
            Operation::LeaseRevoke(revoke) => Plan::revoke(&revoke, machine),
            Operation::LeaseExpire(expire) => {
                // An expiry is not attributed to any user.
                self.command.author = None;
                Ok(Plan::expire(&expire, self.position, machine))
            }
            Operation::Txn(txn) => return Ok(Phase::Compares(Planner::new(txn, machine))),
            other => return machine.apply_keyless(self.position, &other, author).map(Phase::Done),
        };
        Ok(self.start_actions(plan, machine, *effort))
    }

    /// Returns the phase that follows planning: `Actions` for a valid plan, or `Done` with the
    /// error.
    fn start_actions(
        &mut self,
        plan: Result<Plan, Refusal>,
        machine: &Machine,
        read_allowance: Effort,
    ) -> Phase {
        let plan = match plan {
            Ok(plan) => plan,
            Err(refusal) => return Phase::Done(machine.refused(refusal)),
        };

        // An empty name records no user with the changes.
        let should_record_user = machine.auth().is_enabled() && machine.level() >= level::CHANGED_BY;
        let author = self.command.author.take().unwrap_or_default();
        let user = if should_record_user { author.user } else { String::new() };
        Phase::Actions(Actions::new(plan, machine.revision(), user, read_allowance))
    }
}

impl Machine {
    /// Applies one committed command in a single call. A refused command changes nothing.
    pub fn apply(
        &mut self,
        position: Position,
        command: &Command,
        records: &dyn Records,
    ) -> Result<Applied, Fatal> {
        let mut execution = Execution::new(position, command.clone());
        let mut effort = Effort::UNLIMITED;
        execution.step(self, records, &mut effort)?;

        let Finished { applied, commit, .. } = execution.finish();
        self.commit(commit);
        Ok(applied)
    }
}
