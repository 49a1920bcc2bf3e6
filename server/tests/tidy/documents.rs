//! Reads the documents and finds the modules, files, links and tests that they name. Contains no
//! rules.

use std::collections::BTreeSet;

use super::grammar::is_word;
use super::workspace::numbered;

/// Returns the cells of the first table under a heading, without its header and without backquotes.
pub fn table<'a>(page: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).expect("the heading exists");
    let is_row = |line: &&str| line.starts_with('|');
    let rows = section.lines().skip_while(|line| !is_row(line)).take_while(is_row).skip(2);
    rows.map(|row| row.split('|').skip(1).map(|cell| cell.trim().trim_matches('`')).collect()).collect()
}

/// Returns the targets of Markdown links that stay within the repository, each with its line.
pub fn links(text: &str) -> Vec<(usize, String)> {
    let mut links = Vec::new();
    let mut fenced = false;
    for (number, line) in numbered(text) {
        fenced ^= line.starts_with("```");
        if !fenced {
            let targets = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            let local = targets.filter(|target| !target.contains("://"));
            links.extend(local.map(|target| (number, target.to_owned())));
        }
    }
    links
}

/// Returns the anchors of a page's headings, as Git hosts derive them.
pub fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter_map(|line| line.strip_prefix('#'));
    let anchor = |heading: &str| {
        let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.chars().filter(|letter| letter.is_alphanumeric() || "-_".contains(*letter)).collect()
    };
    headings.map(anchor).collect()
}

/// Returns a relative link's path from the workspace's root.
pub fn resolve_link(folder: &str, link: &str) -> String {
    let mut parts: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// Returns the words in backquotes that look like paths of this repository, each with its line.
pub fn quoted_paths(text: &str) -> Vec<(usize, &str)> {
    let is_path = |word: &&str| {
        let plain = word.chars().all(|character| is_word(character) || "/.-".contains(character));
        let ending = [".rs", ".md", ".toml", ".proto", ".txt"].iter().any(|ending| word.ends_with(ending));
        plain && !word.starts_with(['/', '-', '.']) && (ending || word.ends_with('/'))
    };

    let mut paths = Vec::new();
    let mut fenced = false;
    for (number, line) in numbered(text) {
        fenced ^= line.starts_with("```");
        if !fenced {
            let quoted = line.split('`').skip(1).step_by(2);
            paths.extend(quoted.filter(is_path).map(|path| (number, path)));
        }
    }
    paths
}

/// Returns the names of the tests in a source file, and of the modules that it declares.
pub fn tests_and_modules(text: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    // One of the attributes directly above marks the next function as a test.
    let mut is_test = false;
    for line in text.lines().map(str::trim_start) {
        let word = |rest: &str| rest[..rest.find(|character| !is_word(character)).unwrap_or(0)].to_owned();
        if line.starts_with("#[") {
            is_test |= line.contains("test");
        } else if let Some(rest) = line.strip_prefix("fn ").or(line.strip_prefix("async fn ")) {
            if std::mem::take(&mut is_test) {
                names.insert(word(rest));
            }
        } else if let Some(rest) = line.strip_prefix("mod ") {
            names.insert(word(rest));
        } else if !line.starts_with("//") {
            is_test = false;
        }
    }
    names
}

/// Returns table rows like `| L7 | … |` with their line number, name and full text.
pub fn failure_rows(text: &str) -> Vec<(usize, String, &str)> {
    let row = |(number, line): (usize, &'_ str)| {
        let (name, _) = line.strip_prefix("| ")?.split_once('|')?;
        let name = name.trim_end();
        let digits = name.strip_prefix(['S', 'L', 'E', 'R'])?;
        let is_row_id = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_row_id.then(|| (number, name.to_owned()))
    };

    let rows = numbered(text).filter_map(|(number, line)| Some((row((number, line))?, line)));
    rows.map(|((number, name), line)| (number, name, line)).collect()
}

/// Returns words in backquotes that are long enough to be names of tests or invariants.
pub fn long_names(text: &str) -> Vec<&str> {
    let is_long_name = |word: &&str| {
        word.matches('_').count() >= 2
            && word.chars().all(|character| is_word(character) && !character.is_uppercase())
    };
    text.split('`').skip(1).step_by(2).filter(is_long_name).collect()
}

/// Returns the arguments of every `tenured` command that a document shows, with their lines.
pub fn server_commands(text: &str) -> Vec<(usize, Vec<String>)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut commands = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let Some(first) = line.strip_prefix("$ tenured") else { continue };

        let mut command = first.to_owned();
        for next in &lines[index + 1..] {
            let Some(prefix) = command.strip_suffix('\\') else { break };
            command = format!("{prefix}{next}");
        }
        commands.push((index + 1, shell_words::split(&command).unwrap_or_default()));
    }
    commands
}
