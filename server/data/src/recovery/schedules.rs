//! Tells the operator what a recovery means for the jobs that have a schedule.

use tenure_recipes::ROOT;
use tenure_state::{Interval, Machine};

/// Returns the warning if the data has a schedule. A job's other keys exist only beside that.
pub(super) fn warning(machine: &Machine) -> Option<String> {
    let (start, end) = ROOT.below(&["job"]);
    let interval = Interval::new(&start, &end);
    let has_schedule = machine.index().range(&interval).any(|(_, history)| history.live().is_some());
    has_schedule.then(|| {
        "pauses of jobs that came after this data are lost, and so are resumptions, so repeat them; \
         slots from before the recovery do not start, and `tenure doctor` reports them as unknown"
            .to_owned()
    })
}
