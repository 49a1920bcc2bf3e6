//! Decides which line ends of a template reach the output. A line that has only block tags and
//! comments produces nothing; every other line keeps its end.
//!
//! Jinja's `trim_blocks` removes the line end after *every* block tag, unless the tag closes with
//! `+%}`. This module adds that `+` where the line has output.

/// Returns `source` with a `+` in each tag that ends a line with output.
pub fn protect(source: &str) -> String {
    let mut protected = String::with_capacity(source.len());
    let mut line_has_output = false;
    let mut is_raw = false;
    let mut rest = source;

    while let Some(character) = rest.chars().next() {
        // Inside `{% raw %}`, only its end is a tag.
        let tag = leading_tag(rest).filter(|tag| !is_raw || block_name(tag) == "endraw");
        // Copy literal text one character at a time. Whitespace alone does not count as output.
        let Some(tag) = tag else {
            line_has_output = character != '\n' && (line_has_output || !character.is_whitespace());
            protected.push(character);
            rest = &rest[character.len_utf8()..];
            continue;
        };

        rest = &rest[tag.len()..];
        is_raw = block_name(tag) == "raw";
        let is_expression = tag.starts_with("{{");
        line_has_output |= is_expression;

        // Insert `+` before the closing delimiter if `trim_blocks` would remove a needed line end.
        let (body, delimiter) = tag.split_at(tag.len() - 2);
        let ends_line = rest.starts_with(['\r', '\n']);
        let is_trimmed = !is_expression && !body.ends_with(['-', '+']);
        let marker = if line_has_output && ends_line && is_trimmed { "+" } else { "" };
        protected.extend([body, marker, delimiter]);
    }
    protected
}

/// Returns the block tag, expression or comment at the start of `text`, with its delimiters.
fn leading_tag(text: &str) -> Option<&str> {
    let delimiter = match text.get(..2)? {
        "{%" => "%}",
        "{{" => "}}",
        "{#" => return text[2..].find("#}").map(|end| &text[..end + 4]),
        _ => return None,
    };

    // A delimiter inside a string literal does not end the tag.
    let mut quote = None;
    let mut characters = text.char_indices().skip(2);
    while let Some((index, character)) = characters.next() {
        match (quote, character) {
            (Some(_), '\\') => drop(characters.next()),
            (Some(opening), _) if character == opening => quote = None,
            (None, '"' | '\'') => quote = Some(character),
            (None, _) if text[index..].starts_with(delimiter) => return Some(&text[..index + 2]),
            _ => {}
        }
    }
    None
}

/// Returns the content of a block tag without delimiters and whitespace control.
fn block_name(tag: &str) -> &str {
    let content = tag.strip_circumfix("{%", "%}");
    content.unwrap_or_default().trim_matches(['-', '+']).trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newline_after_a_tag_is_kept_only_on_lines_with_output() {
        assert_eq!(protect("a={% if b %}1{% endif %}\r\nc"), "a={% if b %}1{% endif +%}\r\nc");
        assert_eq!(protect("{{ a }} {# it's a #}\n"), "{{ a }} {# it's a +#}\n");

        for unchanged in [
            "  {% for a in b %}{% if a %}\n{{ a }}\n{% endif %} {% endfor %}\n",
            "{% if a\n  and b %}\n",
            "a{% endif -%}\nb",
            "{% set a = 'x %}\n' %}\n",
            "{% raw %}\na {% b %}\n{% endraw %}\n",
            "a {% unclosed",
        ] {
            assert_eq!(protect(unchanged), unchanged);
        }
    }
}
