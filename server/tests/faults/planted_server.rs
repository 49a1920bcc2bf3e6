//! A server with a planted bug for the fault tests to find; `tenured` itself never contains one. It
//! takes the same flags as `tenured`, and the bug's name from `PLANTED_BUG`.

use std::process::ExitCode;

use tenured::config::{self, Invocation};
use tenured::process::logging;
use tenured::process::supervisor::Supervisor;
use tenured::serve;

fn main() -> ExitCode {
    let config = match config::read(std::env::args_os().skip(1), std::env::vars_os()) {
        Ok(Invocation::Run { config, .. }) => config,
        Ok(Invocation::Print(text)) => return fail(&text),
        Ok(Invocation::Check(_)) => return fail(&"checking the configuration is not supported"),
        Err(error) => return fail(&error),
    };

    if let Err(error) = logging::start(&config.log) {
        return fail(&error);
    }

    match serve::run(*config, &Supervisor::default()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

fn fail(reason: &dyn std::fmt::Display) -> ExitCode {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "tenured-planted: {reason}");
    ExitCode::FAILURE
}
