//! Checks the project's own rules over the whole workspace. Modules import only lower ones, files
//! and functions stay short enough to read, each file says what it is, and the documents name what
//! exists. Sources are read as text, without understanding their meaning.

#![allow(clippy::unwrap_used)]

mod calls;
mod documents;
mod flags_page;
mod grammar;
mod layers;
mod workspace;

use std::collections::BTreeSet;

use calls::CALLS;
use documents::{
    anchors, links, long_names, modules, paths_named, resolved, rows_of_failures, server_commands,
    tests_and_modules,
};
use grammar::{
    code_lines, declared, function_openings, functions, has_doctest, lines_with_word, modules_named, openings,
};
use layers::{CRATES, FLOORED, IMPURE, ONE_ROOM, ROOMS, STATE_DEPENDENCIES};
use tenured::config;
use workspace::{Faults, entries, manifests, numbered, pages, read, root, shared_dependencies, sources};

// The limits count neither blank lines nor comments.
const FILE_LINES_MAX: usize = 500;
/// Limit for test files. It is higher, because a test keeps its data and cases in one place.
const TEST_FILE_LINES_MAX: usize = 800;
const FUNCTION_LINES_MAX: usize = 70;

/// Words that leave the subject of a comment to be guessed.
const GUESSWORK: &[&str] = &[
    "What", "Who", "Whoever", "Whom", "Whose", "Whatever", "Of", "Whether", "Which", "None", "Somebody",
    "Nobody", "Where", "Why", "How", "So",
];

const DRAWERS: &[&str] =
    &["utils", "util", "common", "helpers", "helper", "manager", "managers", "misc", "shared_types"];
const SUFFIXES: &[&str] = &["Impl", "Inner", "Manager", "Helper", "Utils", "Util"];

#[test]
fn crates_depend_only_on_lower_ones() {
    let mut faults = Faults::new("move what the crate needs to a lower one, or say in CRATES why it may");
    for manifest in manifests() {
        let Some((_, allowed)) = CRATES.iter().find(|(folder, _)| *folder == manifest.folder) else {
            faults.add(&manifest.path, 1, "this crate has no floor: add it to CRATES");
            continue;
        };
        for (dependency, (line, _)) in manifest.dependencies() {
            let name = dependency.as_str();
            let floored = name.starts_with("tenure") || FLOORED.contains(&name);
            let pure = manifest.folder == "server/state";
            if floored && !allowed.contains(&name) || pure && !STATE_DEPENDENCIES.contains(&name) {
                faults.add(&manifest.path, line, &format!("may not depend on {name}"));
            }
        }
    }
    for (folder, _) in CRATES {
        if !root().join(folder).join("Cargo.toml").is_file() {
            faults.add(
                "server/tests/tidy/layers.rs",
                1,
                &format!("CRATES names {folder}, which is no crate"),
            );
        }
    }
    faults.none();
}

#[test]
fn every_crate_follows_the_workspace() {
    let mut faults =
        Faults::new("write `[lints] workspace = true`, and `workspace = true` for shared dependencies");
    let workspace = read("Cargo.toml");
    let shared = shared_dependencies(&workspace);
    for manifest in manifests() {
        if !manifest.text.contains("[lints]\nworkspace = true") {
            faults.add(&manifest.path, 1, "does not follow the workspace's lints");
        }
        for (dependency, (line, text)) in manifest.dependencies() {
            if shared.contains_key(&dependency) && !text.contains("workspace = true") {
                faults.add(&manifest.path, line, &format!("has a version of {dependency} of its own"));
            }
        }
    }
    faults.none();
}

#[test]
fn rooms_import_only_lower_rooms() {
    let mut faults = Faults::new(
        "imports go down (ROOMS): move what is shared to the lower room, or let the upper one pass it in",
    );
    let floor = |room: &str| ROOMS.iter().find(|(name, _)| *name == room).map(|(_, floor)| *floor);
    for file in sources().iter().filter(|file| file.path.starts_with("server/src/")) {
        let room = file.path["server/src/".len()..].split(['/', '.']).next().unwrap_or_default();
        if room == "lib" {
            continue;
        }
        let Some(own) = floor(room) else {
            faults.add(&file.path, 1, &format!("the room {room} has no floor: add it to ROOMS"));
            continue;
        };
        for (line, named) in modules_named(&file.code) {
            if named != room && floor(named).is_none_or(|other| other >= own) {
                faults.add(&file.path, line, &format!("{room} may not name {named}"));
            }
        }
    }
    faults.none();
}

#[test]
fn each_library_is_named_in_its_room_only() {
    let mut faults =
        Faults::new("let the room that owns the library offer what is needed under a name of ours");
    for file in sources().iter().filter(|file| !file.is_test()) {
        for (library, rooms) in ONE_ROOM.iter().filter(|(_, rooms)| !file.lies_in(rooms)) {
            for line in lines_with_word(&file.code, library) {
                faults.add(
                    &file.path,
                    line,
                    &format!("names {library}, which belongs to {}", rooms.join(", ")),
                );
            }
        }
    }
    faults.none();
}

#[test]
fn calls_stand_where_they_belong() {
    let mut faults = Faults::new("see what each line says");
    for file in sources().iter().filter(|file| file.is_product()) {
        for call in CALLS.iter().filter(|call| !file.lies_in(call.allowed)) {
            for word in call.words {
                for line in lines_with_word(&file.code, word) {
                    faults.add(&file.path, line, &format!("{word}: {}", call.instead));
                }
            }
        }
    }
    faults.none();
}

#[test]
fn the_pure_crate_is_pure() {
    let mut faults = Faults::new(
        "state is computed: pass the time and the choice in, return what is to be done, use ordered maps",
    );
    for file in sources().iter().filter(|file| file.path.starts_with("server/state/src/")) {
        for word in IMPURE {
            for line in lines_with_word(&file.code, word) {
                faults.add(&file.path, line, &format!("names {word}"));
            }
        }
    }
    faults.none();
}

#[test]
fn every_file_says_what_it_is() {
    let mut faults =
        Faults::new("open the file with `//!`: what this is, why it exists, what it must not know");
    for file in sources() {
        if !file.text.starts_with("//! ") {
            faults.add(&file.path, 1, "does not open with //!");
        }
    }
    faults.none();
}

#[test]
fn comments_open_plainly() {
    let mut faults = Faults::new(
        "open with a verb (functions) or a noun (everything else) and name the subject: see \"Comments\" in CONTRIBUTING.md",
    );
    for file in sources() {
        for (line, opening) in openings(&file.text) {
            if GUESSWORK.iter().any(|word| opening.split([' ', ',', ':']).next() == Some(word)) {
                faults.add(&file.path, line, opening);
            }
        }
    }
    faults.none();
}

#[test]
fn comments_of_functions_open_with_a_verb() {
    let mut verbs = 0;
    let mut all = 0;
    for file in sources() {
        for opening in function_openings(&file.text) {
            let word = opening.split(' ').next().unwrap_or_default();
            all += 1;
            verbs += usize::from(word.ends_with('s') && word.chars().skip(1).all(|c| c.is_ascii_lowercase()));
        }
    }
    assert!(all > 1000, "found only {all} comments of functions");
    let share = 100 * verbs / all;
    assert!(share > 85, "{share} % of the comments of functions open with a verb, such as \"Returns\"");
}

#[test]
fn files_are_short_enough_to_read() {
    let mut faults =
        Faults::new("look for the second idea in it and give that a file; do not cut in the middle");
    for file in sources() {
        let most = if file.is_test() { TEST_FILE_LINES_MAX } else { FILE_LINES_MAX };
        let lines = code_lines(&file.text);
        if lines > most {
            faults.add(&file.path, 1, &format!("{lines} lines of code, {most} at the most"));
        }
    }
    faults.none();
}

#[test]
fn functions_are_short_enough_to_read() {
    let mut faults =
        Faults::new("leave the decisions in the function and give each computation one of its own");
    for file in sources() {
        for function in functions(&file.code) {
            if function.lines > FUNCTION_LINES_MAX {
                let what = format!(
                    "{} has {} lines of code, {FUNCTION_LINES_MAX} at the most",
                    function.name, function.lines
                );
                faults.add(&file.path, function.line, &what);
            }
        }
    }
    faults.none();
}

#[test]
fn length_rules_count_only_code() {
    let text = "/// Summary.\nfn example() {\n    // Reason.\n    first(); // Remark.\n\n    second();\n}\n";
    assert_eq!(code_lines(text), 4);
    assert_eq!(functions(&grammar::code(text))[0].lines, 4);
}

#[test]
fn names_say_something() {
    let mut faults =
        Faults::new("find the noun that is missing: a drawer is where nobody looks for anything");
    for file in sources() {
        let parts = file.path.trim_end_matches(".rs").split('/').map(str::to_owned);
        for part in parts.filter(|part| DRAWERS.contains(&part.as_str())) {
            faults.add(&file.path, 1, &format!("lies in, or is called, {part}"));
        }
        for (number, line) in numbered(&file.code) {
            for (keyword, name) in declared(line) {
                let drawer = keyword == "mod" && DRAWERS.contains(&name);
                let suffixed = keyword != "mod" && SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
                if drawer || suffixed {
                    faults.add(&file.path, number, &format!("{keyword} {name}"));
                }
            }
        }
    }
    faults.none();
}

#[test]
fn nothing_is_left_for_later() {
    // Joined at run time, so that this file does not match its own check.
    let words = [["TO", "DO"], ["FIX", "ME"], ["XX", "X"], ["unimplemented", "!"], ["to", "do!"]]
        .map(|parts| parts.concat());
    let mut faults = Faults::new("do it now, or leave it out and say so in CHANGELOG or README");
    for file in sources() {
        for word in &words {
            for line in lines_with_word(&file.text, word) {
                faults.add(&file.path, line, word);
            }
        }
    }
    faults.none();
}

#[test]
fn architecture_names_every_module() {
    let mut faults = Faults::new("add the module to its layer under \"Modules\"");
    let page = read("server/ARCHITECTURE.md");
    let named = modules(&page);
    for name in entries("server/src/") {
        if !named.contains(name.as_str()) {
            faults.add("server/ARCHITECTURE.md", 1, &format!("does not name {name}"));
        }
    }
    faults.none();
}

#[test]
fn readme_lists_every_page() {
    let mut faults = Faults::new("add the page to the table under \"Documentation\"");
    let readme = read("README.md");
    for name in entries("docs/").into_iter().filter(|name| name.ends_with(".md")) {
        if !readme.contains(&format!("(docs/{name})")) {
            faults.add("README.md", 1, &format!("has no link to docs/{name}"));
        }
    }
    faults.none();
}

#[test]
fn ci_starts_with_the_test_commands_of_the_readme() {
    let readme = read("README.md");
    let section = readme.split("\n## ").find(|section| section.starts_with("Test it")).unwrap();
    let commands: Vec<&str> = section.lines().filter_map(|line| line.strip_prefix("$ ")).collect();
    let [install, test] = commands[..] else { panic!("expected two commands, got {commands:?}") };
    let packages = install.strip_prefix("sudo apt install ").unwrap();

    let script = read(".ci/run");
    assert!(script.contains("\nsteps=(test "), "`test` must be the first step");
    let (_, step) = script.split_once("    test)\n").expect(".ci/run must have the step `test`");
    assert_eq!(
        step.lines().map(str::trim).take(2).collect::<Vec<_>>(),
        [format!("timed .ci/install.sh {packages}"), format!("timed sh -c '{test}'")]
    );
}

#[test]
fn ci_runs_every_ignored_test_that_needs_no_earlier_release() {
    const PATTERN: &str = "earlier_release";
    let command = format!("timed cargo test --workspace -- --ignored --skip {PATTERN}\n");
    assert!(read(".ci/run").contains(&command), ".ci/run must run the ignored tests");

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

#[test]
fn disabled_test_targets_contain_no_tests() {
    let mut faults = Faults::new("remove `test = false` or `doctest = false` from the crate's Cargo.toml");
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
                faults.add(&file.path, 1, "has unit tests that never run");
            }
            if in_library && no_doctests && has_doctest(&file.text) {
                faults.add(&file.path, 1, "has a doctest that never runs");
            }
        }
    }
    faults.none();
}

#[test]
fn links_of_documents_lead_somewhere() {
    let mut faults =
        Faults::new("link to a file of this repository, and to a heading as it is written there");
    for document in pages() {
        let folder = document.rsplit_once('/').map_or("", |(folder, _)| folder);
        for (line, link) in links(&read(&document)) {
            let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if path.is_empty() { document.clone() } else { resolved(folder, path) };
            if !root().join(&target).exists() {
                faults.add(&document, line, &format!("{link} leads nowhere"));
            } else if !anchor.is_empty() && !anchors(&read(&target)).contains(anchor) {
                faults.add(&document, line, &format!("{target} has no heading #{anchor}"));
            }
        }
    }
    faults.none();
}

#[test]
fn the_page_of_flags_is_what_the_code_says() {
    let page = flags_page::page();
    if std::env::var_os("TENURE_WRITE_DOCUMENTS").is_some() {
        std::fs::write(root().join("docs/flags.md"), &page).unwrap();
    }
    let mut faults =
        Faults::new("write it anew: TENURE_WRITE_DOCUMENTS=1 cargo test -p tenured --test tidy flags");
    let written = read("docs/flags.md");
    for ((line, is), should) in numbered(&written).zip(page.lines()) {
        if is != should {
            faults.add("docs/flags.md", line, &format!("should be: {should}"));
        }
    }
    if written.lines().count() != page.lines().count() {
        faults.add("docs/flags.md", 1, "has too few lines, or too many");
    }
    faults.none();
}

#[test]
fn the_server_understands_the_commands_of_documents() {
    let mut faults = Faults::new("write the command as `tenured` takes it");
    let mut count = 0;
    for document in pages() {
        for (line, command) in server_commands(&read(&document)) {
            let arguments = command.into_iter().map(Into::into);
            if let Err(error) = config::read_with_files(arguments, [], &|_| Ok(Vec::new())) {
                faults.add(&document, line, &error.to_string());
            }
            count += 1;
        }
    }
    faults.none();
    assert!(count > 3, "only {count} commands were found");
}

#[test]
fn documents_name_files_that_exist() {
    let mut faults =
        Faults::new("a document that nobody checks becomes a lie: name the file as it is called now");
    for document in pages() {
        let text = read(&document);
        for (line, path) in paths_named(&text) {
            let bases =
                ["", "server/", "server/src/", "server/disk/src/", "server/data/src/", "server/state/src/"];
            if !bases.iter().any(|base| root().join(base).join(path).exists()) {
                faults.add(&document, line, &format!("{path} does not exist"));
            }
        }
    }
    faults.none();
}

#[test]
fn every_failure_of_others_has_a_test_that_exists_or_a_reason() {
    const PAGE: &str = "docs/internals/known-failures.md";
    let mut faults = Faults::new(
        "each row names a test or an invariant as it is called now, or another row that does, or why it \"cannot occur\"",
    );
    let there: BTreeSet<String> = sources().iter().flat_map(|file| tests_and_modules(&file.text)).collect();
    let page = read(PAGE);
    let rows = rows_of_failures(&page);
    for (letter, last) in [("S", 11), ("L", 22), ("E", 15), ("R", 17)] {
        for number in 1..=last {
            let name = format!("{letter}{number}");
            if !rows.iter().any(|(_, row, _)| *row == name) {
                faults.add(PAGE, 1, &format!("has no row {name}"));
            }
        }
    }
    for (line, row, text) in &rows {
        let named = long_names(text);
        for name in named.iter().filter(|name| !there.contains(**name)) {
            faults.add(PAGE, *line, &format!("{row} names {name}, which is no test"));
        }
        let elsewhere = ["as L", "as S", "the same test", "cannot occur"];
        if named.is_empty() && !elsewhere.iter().any(|words| text.contains(words)) {
            faults.add(PAGE, *line, &format!("{row} names no test and no reason"));
        }
    }
    for (line, text) in numbered(&page).filter(|(_, text)| !text.starts_with('|')) {
        for name in long_names(text).iter().filter(|name| !there.contains(**name)) {
            faults.add(PAGE, line, &format!("names {name}, which is no test"));
        }
    }
    faults.none();
}
