//! A minimal parser that finds words and names in Rust source text.

use super::workspace::numbered;

/// Replaces comments, strings and characters with spaces, keeps line breaks, and cuts off the
/// file's own tests.
pub fn strip_to_code(text: &str) -> String {
    let characters: Vec<char> = text.chars().collect();
    let mut blanked = String::with_capacity(text.len());
    let mut position = 0;
    while position < characters.len() {
        let end = token_end(&characters, position);
        let blank = end > position + 1;
        for &character in &characters[position..end] {
            blanked.push(if blank && character != '\n' { ' ' } else { character });
        }
        position = end;
    }

    let tests = blanked.find("#[cfg(test)]\nmod tests {").unwrap_or(blanked.len());
    blanked.truncate(tests);
    blanked
}

/// Returns the end of the comment, string or character that starts at `position`, or `position + 1`
/// if none does.
fn token_end(characters: &[char], position: usize) -> usize {
    let peek = |offset: usize| characters.get(position + offset).copied().unwrap_or(' ');
    let find = |from: usize, is_end: &dyn Fn(usize) -> bool| {
        (from..characters.len()).find(|index| is_end(*index)).unwrap_or(characters.len())
    };
    let within_word = position > 0 && is_word(characters[position - 1]) && characters[position - 1] != 'b';

    let end = match peek(0) {
        '/' if peek(1) == '/' => find(position, &|i| characters[i] == '\n'),
        '/' if peek(1) == '*' => {
            find(position + 3, &|i| characters[i - 1] == '*' && characters[i] == '/') + 1
        }
        '"' => string_end(characters, position + 1),
        'r' if !within_word && (peek(1) == '"' || peek(1) == '#' && matches!(peek(2), '"' | '#')) => {
            let hashes = (1..).take_while(|offset| peek(*offset) == '#').count();
            let closes = |i: usize| {
                characters[i] == '"' && (1..=hashes).all(|hash| characters.get(i + hash) == Some(&'#'))
            };
            find(position + hashes + 2, &closes) + hashes + 1
        }
        '\'' if peek(1) == '\\' => find(position + 3, &|i| characters[i] == '\'') + 1,
        '\'' if peek(2) == '\'' => position + 3,
        _ => position + 1,
    };
    end.min(characters.len())
}

fn string_end(characters: &[char], mut position: usize) -> usize {
    while position < characters.len() && characters[position] != '"' {
        position += if characters[position] == '\\' { 2 } else { 1 };
    }
    position + 1
}

pub fn is_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn word_at_start(text: &str) -> &str {
    &text[..text.find(|character| !is_word(character)).unwrap_or(text.len())]
}

/// Returns the lines that contain `word` as a whole word.
pub fn lines_with_word(text: &str, word: &str) -> Vec<usize> {
    let has_whole_word = |line: &str| {
        line.match_indices(word).any(|(position, _)| {
            let before = line[..position].chars().next_back();
            let after = line[position + word.len()..].chars().next();
            !(before.is_some_and(is_word) || word.ends_with(is_word) && after.is_some_and(is_word))
        })
    };

    numbered(text).filter(|(_, line)| has_whole_word(line)).map(|(number, _)| number).collect()
}

/// Returns the modules named directly after `crate::` (after `tenured::` in main.rs), including
/// those in braces, each with its line.
pub fn imported_modules(code: &str) -> Vec<(usize, &str)> {
    let mut modules = Vec::new();
    for prefix in ["crate::", "tenured::"] {
        for (position, _) in code.match_indices(prefix) {
            let line = code[..position].matches('\n').count() + 1;
            let rest = &code[position + prefix.len()..];
            let Some(list) = rest.strip_prefix('{') else {
                modules.push((line, word_at_start(rest)));
                continue;
            };

            let mut depth = 0;
            let mut start = 0;
            for (offset, character) in list.char_indices() {
                match character {
                    '{' => depth += 1,
                    '}' if depth > 0 => depth -= 1,
                    ',' | '}' if depth == 0 => {
                        modules.push((line, word_at_start(list[start..offset].trim_start())));
                        start = offset + 1;
                    }
                    _ => {}
                }
                if character == '}' && depth == 0 && start == offset + 1 {
                    break;
                }
            }
        }
    }

    modules.retain(|(_, name)| !name.is_empty());
    modules
}

/// Counts the lines that are neither blank nor comments.
pub fn code_lines(text: &str) -> usize {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}

/// Returns true if a doc comment has a code block that is not marked as `text`.
pub fn has_doctest(text: &str) -> bool {
    let lines = text.lines().map(str::trim);
    let fences = lines.filter_map(|line| line.strip_prefix("/// ```").or(line.strip_prefix("//! ```")));
    fences.step_by(2).any(|language| language != "text")
}

/// Returns the types and modules that a line declares, each after its keyword.
pub fn declarations(line: &str) -> Vec<(&str, &str)> {
    let words: Vec<&str> = line.split(|c: char| !is_word(c)).filter(|word| !word.is_empty()).collect();
    let kinds = ["struct", "enum", "trait", "type", "mod"];
    words.windows(2).filter(|pair| kinds.contains(&pair[0])).map(|pair| (pair[0], pair[1])).collect()
}
