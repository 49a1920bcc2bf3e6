//! Entry point of the server: reads the configuration, runs the member and returns the exit code.

use std::error::Error;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use tenured::config::{self, Config, Invocation, Report};
use tenured::node::StartError;
use tenured::process::logging::{self, FatalLogger};
use tenured::process::open_files;
use tenured::process::supervisor::Supervisor;
use tenured::runtime::background;
use tenured::serve;

/// Exit code under systemd of a member that cannot take part in its cluster, on which the unit does
/// not restart it. It is `EX_CONFIG` of sysexits.h. Without a supervisor the code is 1, as for other
/// failures.
const EXIT_REMOVED: u8 = 78;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        tenure_nss::use_builtin_sources();
    }

    let read =
        |path: &Path| std::fs::read(path).map_err(|error| io::Error::new(error.kind(), describe(&error)));
    match config::read_with_files(std::env::args_os().skip(1), std::env::vars_os(), &read) {
        Ok(Invocation::Print(text)) => {
            print(&text);
            ExitCode::SUCCESS
        }
        Ok(Invocation::Check(mut report)) => {
            serve::check_security_files(&mut report);
            serve::check_tls_files(&mut report);
            let Report { settings, diagnostics, exit_code, .. } = report;
            for diagnostic in diagnostics {
                let _ = writeln!(std::io::stderr(), "{diagnostic}");
            }
            print(&settings);
            ExitCode::from(exit_code)
        }
        Ok(Invocation::Run { config, warnings }) => run(*config, &warnings),
        Err(error) => {
            FatalLogger::stderr_only(error.is_json_requested()).log(&error.to_string());
            ExitCode::from(error.exit_code())
        }
    }
}

/// Starts logging, runs the member until it stops, and returns the exit code of the process.
fn run(config: Config, warnings: &[String]) -> ExitCode {
    let fatal_logger = FatalLogger::new(&config.log);
    let fail = |error: &(dyn Error + 'static)| {
        fatal_logger.log(&describe(error));
        ExitCode::FAILURE
    };

    if let Err(error) = logging::start(&config.log) {
        return fail(&error);
    }
    FatalLogger::new(&config.log).report_panics();
    for warning in warnings.iter().map(String::as_str).chain(config::BUILD_NOTICE) {
        tracing::warn!("{warning}");
    }

    open_files::raise_limit();
    background::warn_if_priority_is_fixed();

    let supervisor = Supervisor::new(std::env::var_os("NOTIFY_SOCKET"));
    match serve::run(config, &supervisor) {
        Ok(()) => {
            logging::close();
            ExitCode::SUCCESS
        }
        Err(
            error @ (serve::Error::Removed(_)
            | serve::Error::Replaced { .. }
            | serve::Error::Copied { .. }
            | serve::Error::Node(StartError::OutdatedMember { .. })),
        ) if supervisor.is_present() => {
            fatal_logger.log(&error.to_string());
            ExitCode::from(EXIT_REMOVED)
        }
        Err(error) => fail(&error),
    }
}

/// Returns an error's message. A denied access also names the user, which is not obvious in a container.
fn describe(error: &(dyn Error + 'static)) -> String {
    let is_denied = std::iter::successors(Some(error), |error| (*error).source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::PermissionDenied);

    if is_denied {
        format!("{error} (this process runs as user {})", rustix::process::geteuid().as_raw())
    } else {
        error.to_string()
    }
}

fn print(text: &str) {
    // A closed pipe, as with `tenured --help | head`, is not an error.
    let _ = std::io::stdout().write_all(text.as_bytes());
}
