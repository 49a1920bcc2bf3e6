//! Finds scheduled jobs that are overdue or have failed.

use super::checks::{Finding, warning};
use super::report::CALL_TIMEOUT;
use super::survey::Survey;
use crate::connection::Endpoints;
use crate::output::jobs::LastRun;

/// Maximum number of jobs that a finding names.
const NAMES_MAX: usize = 10;

/// Returns at most one finding of each kind. If the records cannot be read, as by a limited user,
/// the leader's metrics give the numbers of jobs without their names. `endpoints` is `None` if they
/// lead to several clusters.
pub async fn examine(endpoints: Option<&Endpoints>, survey: &Survey) -> Vec<Finding> {
    // Without a leader no job can run, and other findings say why.
    if !survey.has_leader {
        return Vec::new();
    }

    let list = async { LastRun::list(&endpoints?.client().ok()?, "").await.ok() };
    let jobs = tokio::time::timeout(CALL_TIMEOUT, list).await.ok().flatten();
    let describe = |is_affected: fn(&LastRun) -> bool, metric: &str| match &jobs {
        Some(jobs) => list_names(jobs.iter().filter(|job| is_affected(job)).map(LastRun::name)),
        None => {
            leader_value(survey, metric).filter(|count| *count > 0.0).map(|count| format!("{count} in all"))
        }
    };

    let overdue = describe(LastRun::is_overdue, "tenure_jobs_overdue").map(|jobs| {
        let remedy = "see `tenure ls jobs`, and check the schedulers; use --overdue-after for a schedule with \
                      gaps, and `tenure retire job NAME` for one that is gone for good";
        warning("job-overdue", format!("overdue jobs: {jobs}"), remedy)
    });
    let failed = describe(LastRun::is_failing, "tenure_jobs_failed").map(|jobs| {
        let remedy = "see `tenure ls jobs` for the host and the cause; the next success ends this finding, \
                      and `tenure lock NAME --rerun -- COMMAND` repeats the run";
        warning("job-failed", format!("jobs whose last run failed or was interrupted: {jobs}"), remedy)
    });
    overdue.into_iter().chain(failed).collect()
}

/// Joins the first names, or returns `None` if there are none.
fn list_names<'a>(mut names: impl Iterator<Item = &'a str>) -> Option<String> {
    let listed = names.by_ref().take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => (!listed.is_empty()).then_some(listed),
        more => Some(format!("{listed} and {more} more")),
    }
}

fn leader_value(survey: &Survey, metric: &str) -> Option<f64> {
    let (_, leader) = survey.reports().find(|(member, report)| report.status.leader == member.id)?;
    leader.metrics.as_ref().ok()?.value(metric)
}
