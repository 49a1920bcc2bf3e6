//! The flags for the metrics of scheduled jobs.

use tenure_units::parse_boolean;

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct JobMetrics {
    /// Maximum number of scheduled jobs that have metrics with their name; overdue and failed jobs
    /// take precedence. With 0, jobs are only counted.
    #[arg(long, default_value = "200", value_name = "COUNT")]
    pub metrics_max_jobs: usize,
    /// Name scheduled jobs and the subjects of problems in the metrics, which need no login, even if
    /// clients must authenticate. Otherwise problems have aliases there, which `tenure doctor` explains.
    #[arg(long, default_value = "false", value_name = "BOOL", value_parser = parse_boolean, action = clap::ArgAction::Set)]
    pub metrics_protected_names: bool,
}
