//! Checks the project's own rules over the whole workspace. Modules import only lower ones, files
//! stay short enough to read, each file says what it is, and the documents name what exists.
//! Sources are read as text, without understanding their meaning.

#![allow(clippy::unwrap_used)]

mod alerts;
mod calls;
mod ci;
mod documents;
mod flags_page;
mod grammar;
mod layers;
mod permissions_page;
mod workspace;

use std::collections::BTreeSet;

use calls::RESTRICTED_CALLS;
use documents::{
    anchors, failure_rows, links, long_names, quoted_paths, resolve_link, server_commands, tests_and_modules,
};
use grammar::{code_lines, declarations, has_doctest, lines_with_word};
use tenured::config;
use workspace::{Violations, manifests, numbered, pages, read, root, shared_dependencies, sources};

// The limits count neither blank lines nor comments.
const FILE_LINES_MAX: usize = 500;
/// Limit for test files. It is higher, because a test keeps its data and cases in one place.
const TEST_FILE_LINES_MAX: usize = 800;

const VAGUE_MODULE_NAMES: &[&str] =
    &["utils", "util", "common", "helpers", "helper", "manager", "managers", "misc", "shared_types"];
const VAGUE_SUFFIXES: &[&str] = &["Impl", "Inner", "Manager", "Helper", "Utils", "Util"];

#[test]
fn crates_inherit_workspace_lints_and_versions() {
    let mut violations =
        Violations::new("write `[lints] workspace = true`, and `workspace = true` for shared dependencies");
    let workspace = read("Cargo.toml");
    let shared = shared_dependencies(&workspace);

    for manifest in manifests() {
        if !manifest.text.contains("[lints]\nworkspace = true") {
            violations.add(&manifest.path, 1, "does not follow the workspace's lints");
        }
        for (dependency, (line, text)) in manifest.dependencies() {
            if shared.contains_key(&dependency) && !text.contains("workspace = true") {
                violations.add(&manifest.path, line, &format!("specifies its own version of {dependency}"));
            }
        }
    }

    violations.assert_none();
}

#[test]
fn restricted_calls_occur_only_in_allowed_files() {
    let mut violations = Violations::new("follow the advice on each line");
    for file in sources().iter().filter(|file| file.is_product()) {
        for call in RESTRICTED_CALLS.iter().filter(|call| !file.is_in(call.allowed)) {
            for word in call.patterns {
                for line in lines_with_word(&file.code, word) {
                    violations.add(&file.path, line, &format!("{word}: {}", call.advice));
                }
            }
        }
    }

    violations.assert_none();
}

#[test]
fn errors_for_clients_come_from_the_table_of_retry_hints() {
    let mut violations = Violations::new("create the status from an `ErrorKind` of server/src/retry.rs");
    let client_port =
        ["server/src/api/", "server/src/gateway/", "server/src/transport/", "server/src/budget/"];

    for file in sources().iter().filter(|file| file.is_product() && file.is_in(&client_port)) {
        for (line, text) in numbered(&file.code) {
            let items = text.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
            let functions =
                items.filter_map(|item| item.trim_start_matches("tonic::").strip_prefix("Status::"));
            for function in functions.filter(|name| name.starts_with(char::is_lowercase)) {
                if !["ok", "from", "from_error", "from_header_map"].contains(&function) {
                    violations.add(&file.path, line, &format!("Status::{function} has no retry hints"));
                }
            }
        }
    }

    violations.assert_none();
}

#[test]
fn errors_are_not_recognised_by_their_text() {
    const SUBJECTS: [&str; 5] = ["text", "message", "message()", "reason", "to_string()"];
    const TESTS: [&str; 5] = [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix(", " == "];
    // The benchmarks read the logs of any server that they start.
    const EXEMPT: [&str; 3] = ["proto/src/etcd_error.rs", "bench/src/cluster.rs", "server/sim/"];
    let mut violations =
        Violations::new("use `tenure_proto::EtcdError`, or decide by a type, reason or code");
    let comparisons = SUBJECTS.map(|subject| TESTS.map(|test| format!("{subject}{test}\"")));

    for file in sources().iter().filter(|file| file.is_product() && !file.is_in(&EXEMPT)) {
        for (line, text) in numbered(&file.text).take_while(|(_, text)| !text.ends_with("mod tests {")) {
            if text.contains("\"etcdserver: ") {
                violations.add(&file.path, line, "spells out an error of etcd");
            }
            let literals = comparisons.iter().flatten().filter_map(|start| text.split_once(start));
            for (literal, _) in literals.filter_map(|(_, rest)| rest.split_once('"')) {
                if literal.trim().contains(' ') {
                    violations.add(&file.path, line, &format!("compares a message with {literal:?}"));
                }
            }
        }
    }

    violations.assert_none();
}

#[test]
fn files_start_with_module_docs() {
    let mut violations =
        Violations::new("start the file with a `//!` comment on its purpose and its boundaries");
    for file in sources() {
        if !file.text.starts_with("//! ") {
            violations.add(&file.path, 1, "does not open with //!");
        }
    }

    violations.assert_none();
}

#[test]
fn files_respect_length_limit() {
    let mut violations = Violations::new("split the file by responsibility");
    for file in sources() {
        let limit = if file.is_test() { TEST_FILE_LINES_MAX } else { FILE_LINES_MAX };
        let lines = code_lines(&file.text);
        if lines > limit {
            violations.add(&file.path, 1, &format!("{lines} lines of code exceed the limit of {limit}"));
        }
    }

    violations.assert_none();
}

#[test]
fn length_limit_counts_only_code() {
    let text = "/// Summary.\nfn example() {\n    // Reason.\n    first(); // Remark.\n\n    second();\n}\n";
    assert_eq!(code_lines(text), 4);
}

#[test]
fn modules_and_types_avoid_vague_names() {
    let mut violations = Violations::new("choose a name that describes the contents");
    for file in sources() {
        let parts = file.path.trim_end_matches(".rs").split('/').map(str::to_owned);
        for part in parts.filter(|part| VAGUE_MODULE_NAMES.contains(&part.as_str())) {
            violations.add(&file.path, 1, &format!("has the vague name {part} in its path"));
        }

        for (number, line) in numbered(&file.code) {
            for (keyword, name) in declarations(line) {
                let is_vague = keyword == "mod" && VAGUE_MODULE_NAMES.contains(&name);
                let suffixed = keyword != "mod" && VAGUE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
                if is_vague || suffixed {
                    violations.add(&file.path, number, &format!("{keyword} {name}"));
                }
            }
        }
    }

    violations.assert_none();
}

#[test]
fn sources_have_no_unfinished_work_markers() {
    // Joined at run time, so that this file does not match its own check.
    let words = [["TO", "DO"], ["FIX", "ME"], ["XX", "X"], ["unimplemented", "!"], ["to", "do!"]]
        .map(|parts| parts.concat());
    let mut violations = Violations::new("do it now, or leave it out and say so in CHANGELOG or README");

    for file in sources() {
        for word in &words {
            for line in lines_with_word(&file.text, word) {
                violations.add(&file.path, line, word);
            }
        }
    }

    violations.assert_none();
}

#[test]
fn index_lists_every_page() {
    let mut violations = Violations::new("add the page to the manual's index");
    let index = read("docs/README.md");
    for name in pages().iter().filter_map(|page| page.strip_prefix("docs/")) {
        if name != "README.md" && !index.contains(&format!("({name})")) {
            violations.add("docs/README.md", 1, &format!("has no link to {name}"));
        }
    }

    violations.assert_none();
}

#[test]
fn pages_lie_in_the_folder_of_their_section_of_the_index() {
    let folders = [
        ("## Build an application", "guides/"),
        ("## Run a cluster", "operations/"),
        ("## Reference", "reference/"),
        ("## Internals", "internals/"),
    ];
    // Installed alerts link to this page.
    let exception = "troubleshooting.md";

    let mut violations = Violations::new("move the page into the folder of its section");
    let index = read("docs/README.md");
    for (line, link) in links(&index).iter().filter(|(_, link)| !link.starts_with("../") && link != exception)
    {
        let Some(heading) = index.lines().take(*line).filter(|text| text.starts_with("## ")).last() else {
            continue;
        };
        let (_, folder) = folders.iter().find(|(section, _)| *section == heading).expect("a known section");
        if !link.starts_with(folder) {
            violations.add("docs/README.md", *line, &format!("{link} is not in {folder}"));
        }
    }

    violations.assert_none();
}

#[test]
fn messages_and_comments_name_pages_that_exist() {
    let mut violations = Violations::new("write the page's current path");
    let rules = read("grafana/rules.yml");
    let files = sources().iter().map(|file| (file.path.as_str(), &file.text));
    for (file, content) in files.chain([("grafana/rules.yml", &rules)]) {
        for (line, text) in numbered(content) {
            let words =
                text.split(|character: char| !character.is_alphanumeric() && !"/.-".contains(character));
            let paths = words.map(|word| word.trim_end_matches('.'));
            for path in paths.filter(|word| word.starts_with("docs/") && word.ends_with(".md")) {
                if !root().join(path).exists() {
                    violations.add(file, line, &format!("{path} does not exist"));
                }
            }
        }
    }

    violations.assert_none();
}

/// Returns each package that Cargo resolves for this selection, with its features.
fn packages_with_features(selection: &[&str], edges: &str) -> BTreeSet<String> {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--prefix=none", "--format={p} {f}", "--edges", edges]).args(selection);
    let output = cargo.current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.replace(" (*)", "")).collect()
}

#[test]
fn tests_and_quick_checks_reuse_the_dependencies_of_the_first_build() {
    let tested = packages_with_features(&["--workspace"], "normal,build,dev");
    let rebuilt = &packages_with_features(&["--workspace"], "normal,build") - &tested;
    assert!(rebuilt.is_empty(), "dev-dependencies add features to {rebuilt:?}; enable them in the harness");

    let script = read(".ci/quick.py");
    let companions = script.lines().find(|line| line.starts_with("COMPANIONS = ")).unwrap();
    let selection: Vec<&str> =
        companions.split('"').skip(1).step_by(2).flat_map(|name| ["-p", name]).collect();
    let rebuilt = &packages_with_features(&selection, "normal,build,dev") - &tested;
    assert!(
        rebuilt.is_empty(),
        "`just quick` would build {rebuilt:?} again; add a companion in .ci/quick.py"
    );
}

#[test]
fn notices_name_every_crate_in_the_binaries() {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--prefix=none", "--format={p}", "--edges=normal,no-proc-macro"]);
    let output = cargo.current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // The workspace's own crates, and repeated ones, have a remark in parentheses.
    let tree = String::from_utf8(output.stdout).unwrap();
    let crates = tree.lines().filter(|line| !line.is_empty() && !line.contains('('));
    let notices = read("server/packages/NOTICES.txt");
    let missing: BTreeSet<_> =
        crates.filter(|name| !notices.contains(&format!("- {}\n", name.replace(" v", " ")))).collect();
    assert!(missing.is_empty(), "run server/packages/notices.py, which adds {missing:?}");
}

#[test]
fn image_is_built_with_the_pinned_toolchain() {
    let toolchain = read("rust-toolchain.toml");
    let version = toolchain.split('"').nth(1).unwrap();
    assert!(read("Dockerfile").contains(&format!("=rust:{version}-")), "the Dockerfile needs Rust {version}");
}

#[test]
fn disabled_test_targets_contain_no_tests() {
    let mut violations =
        Violations::new("remove `test = false` or `doctest = false` from the crate's Cargo.toml");
    for manifest in manifests() {
        let folder = format!("{}/src/", manifest.folder);
        let no_doctests = manifest.text.contains("\ndoctest = false");
        let no_library_tests = manifest.text.contains("[lib]\ntest = false");

        for file in sources() {
            let in_library = file.path.starts_with(&folder);
            let relative = file.path.strip_prefix(&format!("{}/", manifest.folder));
            let is_untested_binary =
                relative.is_some_and(|path| manifest.text.contains(&format!("\"{path}\"\ntest = false")));
            if (in_library && no_library_tests || is_untested_binary) && file.text.contains("#[cfg(test)]") {
                violations.add(&file.path, 1, "has unit tests that never run");
            }
            if in_library && no_doctests && has_doctest(&file.text) {
                violations.add(&file.path, 1, "has a doctest that never runs");
            }
        }
    }

    violations.assert_none();
}

#[test]
fn document_links_resolve() {
    let mut violations =
        Violations::new("link to a file of this repository, and to a heading as it is written there");
    for document in pages() {
        let folder = document.rsplit_once('/').map_or("", |(folder, _)| folder);
        for (line, link) in links(&read(&document)) {
            let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if path.is_empty() { document.clone() } else { resolve_link(folder, path) };
            if !root().join(&target).exists() {
                violations.add(&document, line, &format!("the target of {link} does not exist"));
            } else if !anchor.is_empty() && !anchors(&read(&target)).contains(anchor) {
                violations.add(&document, line, &format!("{target} has no heading #{anchor}"));
            }
        }
    }

    violations.assert_none();
}

#[test]
fn flags_page_is_up_to_date() {
    check_generated("docs/reference/flags.md", &flags_page::page());
}

#[test]
fn permissions_page_is_up_to_date() {
    check_generated("docs/reference/permissions.md", &permissions_page::page());
}

#[test]
fn alerts_for_problems_are_up_to_date() {
    check_generated("grafana/rules.yml", &alerts::rules());
}

fn check_generated(path: &str, page: &str) {
    if std::env::var_os("TENURE_WRITE_DOCUMENTS").is_some() {
        std::fs::write(root().join(path), page).unwrap();
    }

    let mut violations =
        Violations::new("regenerate it: TENURE_WRITE_DOCUMENTS=1 cargo test --workspace --test tidy");
    let written = read(path);
    for ((line, actual), expected) in numbered(&written).zip(page.lines()) {
        if actual != expected {
            violations.add(path, line, &format!("should be: {expected}"));
        }
    }
    if written.lines().count() != page.lines().count() {
        violations.add(path, 1, "has the wrong number of lines");
    }

    violations.assert_none();
}

#[test]
fn documented_server_commands_parse() {
    let mut violations = Violations::new("correct the command so that `tenured` accepts it");
    let mut count = 0;
    for document in pages() {
        for (line, command) in server_commands(&read(&document)) {
            let arguments = command.into_iter().map(Into::into);
            if let Err(error) = config::read_with_files(arguments, [], &|_| Ok(Vec::new())) {
                violations.add(&document, line, &error.to_string());
            }
            count += 1;
        }
    }

    violations.assert_none();
    assert!(count > 3, "only {count} commands were found");
}

#[test]
fn documents_name_files_that_exist() {
    let mut violations = Violations::new("update the document to the file's current path");
    for document in pages() {
        let text = read(&document);
        for (line, path) in quoted_paths(&text) {
            let bases =
                ["", "server/", "server/src/", "server/disk/src/", "server/data/src/", "server/state/src/"];
            if !bases.iter().any(|base| root().join(base).join(path).exists()) {
                violations.add(&document, line, &format!("{path} does not exist"));
            }
        }
    }

    violations.assert_none();
}

#[test]
fn known_failures_cite_existing_tests_or_reasons() {
    const PAGE: &str = "recipes/tests/known-failures.md";
    let mut violations = Violations::new(
        "each row names a test or an invariant as it is called now, or another row that does, or why it \"cannot occur\"",
    );
    let mut existing: BTreeSet<String> =
        sources().iter().flat_map(|file| tests_and_modules(&file.text)).collect();
    let scripts = tenure_harness::script::scripts(&root().join("recipes/tests/scripts"));
    existing.extend(scripts.iter().filter_map(|(path, _)| Some(path.split_once('/')?.1.to_owned())));
    let page = read(PAGE);
    let rows = failure_rows(&page);

    for (letter, last) in [("S", 11), ("L", 22), ("E", 15), ("R", 17)] {
        for number in 1..=last {
            let name = format!("{letter}{number}");
            if !rows.iter().any(|(_, row, _)| *row == name) {
                violations.add(PAGE, 1, &format!("has no row {name}"));
            }
        }
    }

    for (line, row, text) in &rows {
        let named = long_names(text);
        for name in named.iter().filter(|name| !existing.contains(**name)) {
            violations.add(PAGE, *line, &format!("{row} names {name}, which is not a test"));
        }
        let exemptions = ["as L", "as S", "the same test", "cannot occur"];
        if named.is_empty() && !exemptions.iter().any(|words| text.contains(words)) {
            violations.add(PAGE, *line, &format!("{row} names no test and no reason"));
        }
    }

    for (line, text) in numbered(&page).filter(|(_, text)| !text.starts_with('|')) {
        for name in long_names(text).iter().filter(|name| !existing.contains(**name)) {
            violations.add(PAGE, line, &format!("names {name}, which is not a test"));
        }
    }

    violations.assert_none();
}
