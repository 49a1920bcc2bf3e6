//! The format of a session: one step per line, whose first character says what to do.
//!
//! ```text
//! # a comment
//! > put a 1            run etcdctl with these words (quoted as in a shell) until it ends
//! | text               a line of input for the command above it
//! |repeat 3 put k{i}   the same line several times, with {i} counting from 0
//! |fill 1000           one line of that many x
//! >2 watch a --rev=1   run until it has printed two lines, then send SIGTERM
//! & w 1 elect e v      start under the name w, wait for one line, and continue while it runs
//! ! w 3                once w has printed three lines in all, send SIGTERM and compare its output
//! ^ w                  wait until w ends by itself, and compare its output
//! @ R                  store the current revision as {R}; {R+2} is two more
//! $ L                  store the first ID that the last command printed as {L}
//! ```

pub struct Script {
    pub steps: Vec<Step>,
}

pub struct Step {
    /// Line number for error messages, counted from 1.
    pub line: usize,
    /// The line without its leading marker.
    pub text: String,
    pub action: Action,
}

pub enum Action {
    Run { words: Vec<String>, input_mut: String, until: Option<usize> },
    Spawn { name: String, lines: usize, words: Vec<String>, input_mut: String },
    Interrupt { name: String, lines: usize },
    Await { name: String },
    RememberRevision { name: String },
    RememberId { name: String },
}

impl Script {
    pub fn parse(text: &str) -> Script {
        let mut steps: Vec<Step> = Vec::new();
        for (number, line) in text.lines().enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            if let Some(rest) = line.strip_prefix('|') {
                let step = steps
                    .last_mut()
                    .unwrap_or_else(|| panic!("line {}: input without a command", number + 1));
                step.action.input_mut().push_str(&parse_input(rest));
                continue;
            }

            let (marker, rest) = line.split_once(' ').unwrap_or((line, ""));
            let action = parse_action(marker, rest)
                .unwrap_or_else(|| panic!("line {}: invalid step: {line}", number + 1));
            steps.push(Step { line: number + 1, text: rest.to_owned(), action });
        }
        Script { steps }
    }
}

impl Action {
    fn input_mut(&mut self) -> &mut String {
        match self {
            Action::Run { input_mut: input, .. } | Action::Spawn { input_mut: input, .. } => input,
            Action::Interrupt { .. }
            | Action::Await { .. }
            | Action::RememberRevision { .. }
            | Action::RememberId { .. } => {
                panic!("only a command takes input")
            }
        }
    }
}

fn parse_action(marker: &str, rest: &str) -> Option<Action> {
    let name = rest.to_owned();
    match marker {
        ">" => Some(Action::Run { words: split_words(rest), input_mut: String::new(), until: None }),
        "&" => {
            let (name, rest) = rest.split_once(' ')?;
            let (lines, rest) = rest.split_once(' ')?;
            let lines = lines.parse().ok()?;
            Some(Action::Spawn {
                name: name.to_owned(),
                lines,
                words: split_words(rest),
                input_mut: String::new(),
            })
        }
        "!" => {
            let (name, lines) = rest.split_once(' ')?;
            Some(Action::Interrupt { name: name.to_owned(), lines: lines.parse().ok()? })
        }
        "^" => Some(Action::Await { name }),
        "@" => Some(Action::RememberRevision { name }),
        "$" => Some(Action::RememberId { name }),
        _ => {
            let until = marker.strip_prefix('>')?.parse().ok()?;
            Some(Action::Run { words: split_words(rest), input_mut: String::new(), until: Some(until) })
        }
    }
}

fn parse_input(rest: &str) -> String {
    if let Some(rest) = rest.strip_prefix("repeat ") {
        let (count, line) = rest.split_once(' ').expect("repeat COUNT LINE");
        let count: usize = count.parse().expect("repeat COUNT LINE");
        (0..count).map(|i| line.replace("{i}", &i.to_string()) + "\n").collect()
    } else if let Some(size) = rest.strip_prefix("fill ") {
        "x".repeat(size.parse().expect("fill SIZE")) + "\n"
    } else {
        rest.trim_prefix(' ').to_owned() + "\n"
    }
}

/// Splits a line into words like a shell: spaces separate words, and single or double quotes keep
/// text together. No other character is special.
fn split_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote: Option<char> = None;
    for character in text.chars() {
        match quote {
            Some(open) if character == open => quote = None,
            Some(_) => word.get_or_insert_default().push(character),
            None if character == '\'' || character == '"' => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            None if character == ' ' => words.extend(word.take()),
            None => word.get_or_insert_default().push(character),
        }
    }

    assert!(quote.is_none(), "a quote is not closed: {text}");
    words.extend(word);
    words
}
