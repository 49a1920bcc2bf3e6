//! Finds the commit for `tenured --version`. A build outside a checkout can name it in `TENURE_COMMIT`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=TENURE_COMMIT");
    // Tests would otherwise compile the server again after each commit.
    let is_optimised = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    if !is_optimised || std::env::var_os("TENURE_COMMIT").is_some() {
        return;
    }

    // A copy of the source may lie in another project's repository.
    if !Path::new("../.git").exists() {
        return;
    }
    let Some(commit) = git(&["rev-parse", "--short=8", "HEAD"]) else { return };
    println!("cargo:rustc-env=TENURE_COMMIT={commit}");

    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists());
        path.inspect(|path| println!("cargo:rerun-if-changed={path}"));
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
