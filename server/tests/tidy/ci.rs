//! Tests `.ci/run` in a copy of the checkout in which every other program only records its call.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use tenure_harness::write_script;

use crate::workspace::{read, root, sources};

/// The programs that `.ci/run` calls, besides those in `.ci/steps`.
const PROGRAMS: [&str; 9] = [
    "bin/cargo",
    "bin/git",
    "bin/go",
    ".ci/fetch/install.sh",
    ".ci/fetch/earlier-releases.sh",
    ".ci/fetch/etcd-newest.sh",
    "server/packages/checks/packages.sh",
    "server/tests/interop/resolvers/run",
    "target/debug/tenure-sim",
];
const RECORDER: &str = r#"#!/bin/sh
echo "${0##*/} $*" >> calls
[ "${0##*/}" != "$FAILING" ]
"#;

struct Run {
    passed: bool,
    output: String,
    /// The file name and the arguments of each call, in order.
    calls: Vec<String>,
}

impl Run {
    /// Runs `.ci/run`. The program with the file name `failing` exits with 1.
    fn new(arguments: &[&str], failing: &str) -> Run {
        let home = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = home.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            write_script(&path, text);
        };
        [".ci/run", ".ci/lib.sh"].into_iter().for_each(|path| write(path, &read(path)));
        PROGRAMS.into_iter().for_each(|path| write(path, RECORDER));
        step_scripts().iter().for_each(|name| write(&format!(".ci/steps/{name}"), RECORDER));

        let path = format!("{}/bin:{}", home.path().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new(home.path().join(".ci/run"));
        command.args(arguments).env("PATH", path).env("FAILING", failing).env_remove("CARGO_TARGET_DIR");
        let output = command.output().unwrap();

        let calls = fs::read_to_string(home.path().join("calls")).unwrap();
        Run {
            passed: output.status.success(),
            output: String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
            calls: calls.lines().map(|line| line.trim_end().to_owned()).collect(),
        }
    }

    fn programs(&self) -> BTreeSet<&str> {
        self.calls.iter().map(|call| call.split(' ').next().unwrap()).collect()
    }

    /// Returns the steps in the table of durations.
    fn steps(&self) -> BTreeSet<&str> {
        let (_, table) = self.output.split_once("== durations").unwrap();
        let rows = table.lines().skip(1).take_while(|line| !line.ends_with("in total"));
        rows.map(|row| row.rsplit(' ').next().unwrap()).collect()
    }
}

fn step_scripts() -> Vec<String> {
    let entries = fs::read_dir(root().join(".ci/steps")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.rsplit('.').next() == Some("sh")).collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn ci_starts_with_the_commands_of_the_readme() {
    let readme = read("README.md");
    let (first_screen, _) = readme.split_once("\n![").expect("the README has a picture");
    let (_, rest) = first_screen.split_once("`apt install ").expect("the README names the prerequisites");
    let (packages, _) = rest.split_once('`').unwrap();
    let (build, _) = first_screen.lines().find_map(|line| line.split_once(" && ")).unwrap();
    let test = first_screen.lines().find(|line| line.starts_with("cargo test")).unwrap();

    for arguments in [&[][..], &["--all"]] {
        assert_eq!(Run::new(arguments, "").calls[..3], [&format!("install.sh {packages}"), build, test]);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn short_form_names_the_steps_that_it_leaves_out() {
    let short = Run::new(&[], "");
    let all = Run::new(&["--all"], "");
    assert!(short.passed && all.passed, "{}{}", short.output, all.output);

    let (_, rest) = short.output.split_once("== left to .ci/run --all: ").unwrap();
    let named: BTreeSet<&str> = rest.split_once(',').unwrap().0.split(' ').collect();
    assert_eq!(named, &all.steps() - &short.steps());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn failure_of_a_queued_step_fails_the_run_after_all_other_steps() {
    let steps = Run::new(&["--all"], "").steps().len();

    // The first step runs in the background. The second program is not the last command of its step.
    for (program, step) in [("static.sh", "static"), ("etcd-newest.sh", "etcd")] {
        let run = Run::new(&["--all"], program);
        assert!(!run.passed && run.output.ends_with(&format!("== failed: {step}\n")), "{}", run.output);
        assert_eq!(run.steps().len(), steps);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn failure_of_the_first_build_ends_the_run() {
    let run = Run::new(&[], "cargo");

    assert!(!run.passed && run.output.contains("== not run: tools "), "{}", run.output);
    assert_eq!(run.steps(), BTreeSet::from(["test"]));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn release_form_runs_every_step_and_every_ignored_test() {
    let run = Run::new(&["--all"], "");
    for script in step_scripts() {
        assert!(run.programs().contains(script.as_str()), "add {script} to the steps in .ci/run");
    }

    // A binary or a test that one command leaves out must be selected by another.
    let mut commands: Vec<String> = run.calls.iter().map(|call| call.replace("--skip ", "--skip=")).collect();
    commands.extend(read(".ci/steps/upgrades.sh").lines().map(str::to_owned));
    commands.retain(|command| command.contains("cargo test") && command.ends_with(" --ignored"));
    let words: BTreeSet<&str> = commands.iter().flat_map(|command| command.split(' ')).collect();

    let runner = read(".ci/other-tests.sh");
    let binaries = runner.split([' ', ')']).filter_map(|word| word.strip_suffix("-*"));
    for name in binaries.chain(words.iter().filter_map(|word| word.strip_prefix("--skip="))) {
        assert!(words.contains(name), "no step runs the ignored tests of {name}");
    }
}

#[test]
fn ignored_tests_have_a_reason_and_name_their_need_of_an_earlier_release() {
    const PATTERN: &str = "earlier_release";

    for file in sources() {
        let mut lines = file.text.lines().map(str::trim);
        while let Some(attribute) = lines.find(|line| line.starts_with("#[ignore")) {
            assert_ne!(attribute, "#[ignore]", "{}: give the reason for ignoring the test", file.path);

            let (name, _) = lines.find_map(|line| line.split_once("fn ")?.1.split_once('(')).unwrap();
            let test = format!("{}: {name}", file.path);
            assert_eq!(
                test.contains(PATTERN),
                attribute.contains("TENURE_EARLIER"),
                "{test}: exactly the tests that need TENURE_EARLIER must have `{PATTERN}` in their name"
            );
        }
    }
}
