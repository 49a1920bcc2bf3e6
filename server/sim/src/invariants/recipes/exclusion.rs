//! Applications never act under conflicting grants at the same time. A holder counts from its first
//! to its last action in simulated time, including any pause in between.

use super::{CheckContext, Invariant, is_due};
use crate::applications::{CAPACITY, Holding, Mode};

pub struct Exclusion;

impl Invariant for Exclusion {
    fn name(&self) -> &'static str {
        "conflicting grants are never active together"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        if is_due(context) { self.check_final(context) } else { Ok(()) }
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let record = context.applications;
        let mut active: Vec<&Holding> = Vec::new();

        for holding in record.holdings.iter().filter(|holding| !record.is_unfenced(holding)) {
            active.retain(|earlier| earlier.last_action > holding.first_action);
            active.push(holding);

            let holders: Vec<&Holding> =
                active.iter().copied().filter(|other| other.name == holding.name).collect();
            if conflict(&holders) {
                return Err(format!("these holders acted together: {holders:#?}"));
            }
        }
        Ok(())
    }
}

/// Returns whether the holders of one lock or election exclude each other.
pub fn conflict(holders: &[&Holding]) -> bool {
    let permits =
        holders.iter().map(|holder| if let Mode::Permits(permits) = holder.mode { permits } else { 0 });
    let has_exclusive = holders.iter().any(|holder| holder.mode == Mode::Exclusive);
    (has_exclusive && holders.len() > 1) || permits.sum::<u32>() > CAPACITY
}
