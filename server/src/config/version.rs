//! The output of `--version`. Scripts and test suites parse the first line, so it has the version
//! of etcd whose API the server provides. Tenure's own version follows.

/// The etcd release that the server reports to clients. It must consist of three plain numbers,
/// because some clients parse it.
pub const ETCD_COMPATIBILITY_VERSION: &str = "3.6.6";

/// The line that an unoptimised server adds to `--version`, and logs at its start.
pub const BUILD_NOTICE: Option<&str> = if cfg!(debug_assertions) {
    Some("this is an unoptimised build; for real use and measurements, run `cargo build --release`")
} else {
    None
};

/// Returns the output of `--version`. The first four lines use etcd's format, which scripts parse.
pub(super) fn text() -> String {
    let arch = go_name_of_arch(std::env::consts::ARCH);
    let os = std::env::consts::OS;
    let commit = option_env!("TENURE_COMMIT").filter(|commit| !commit.is_empty()).unwrap_or("none");
    let notice = BUILD_NOTICE.map(|notice| format!("Note: {notice}\n")).unwrap_or_default();
    format!(
        "etcd Version: {ETCD_COMPATIBILITY_VERSION}\n\
         Git SHA: {commit}\n\
         Go Version: none\n\
         Go OS/Arch: {os}/{arch}\n\
         Tenure Version: {}\n\
         License: {}\n{notice}",
        env!("CARGO_PKG_VERSION"),
        env!("CARGO_PKG_LICENSE"),
    )
}

fn go_name_of_arch(rust_name: &str) -> &str {
    match rust_name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}
