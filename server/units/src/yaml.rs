//! Parses YAML, and therefore JSON, into a tree that keeps each value's text and line. Typed
//! deserialization would lose both.

use saphyr_parser::{Event, Parser, ScalarStyle, Span, StrInput};

#[derive(Debug)]
pub struct SyntaxError {
    pub line: usize,
    pub text: String,
}

#[derive(Debug)]
pub struct Node {
    pub line: usize,
    pub content: Content,
}

#[derive(Debug)]
pub enum Content {
    /// `plain` means without quotes, so that words such as `null` have their YAML meaning.
    Scalar {
        text: String,
        plain: bool,
    },
    List(Vec<Node>),
    Mapping(Vec<Pair>),
}

#[derive(Debug)]
pub struct Pair {
    pub key: String,
    pub line: usize,
    pub value: Node,
}

/// Parses `text` as a single YAML document. Returns `None` if the document is empty. `depth_max`
/// limits the nesting, and counts scalars as a level.
pub fn parse_document(text: &str, depth_max: usize) -> Result<Option<Node>, SyntaxError> {
    let mut events = Events(Parser::new_from_str(text));
    let mut root = None;
    loop {
        let (event, line) = events.next()?;
        match event {
            Event::StreamEnd => break,
            Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd | Event::Nothing => {}
            _ if root.is_some() => {
                return Err(SyntaxError {
                    line,
                    text: "multiple YAML documents are not supported".to_owned(),
                });
            }
            start_event => root = Some(events.parse_node(start_event, line, depth_max)?),
        }
    }

    // A document that contains only `null` counts as empty.
    Ok(root.filter(|node| !matches!(&node.content, Content::Scalar { text, plain: true } if is_null(text))))
}

struct Events<'a>(Parser<'a, StrInput<'a>>);

impl<'a> Events<'a> {
    /// Returns the next event with its line number.
    fn next(&mut self) -> Result<(Event<'a>, usize), SyntaxError> {
        match self.0.next_event() {
            Some(Ok((event, Span { start, .. }))) => Ok((event, start.line())),
            Some(Err(error)) => {
                let text = format!("invalid YAML: {}", error.info());
                Err(SyntaxError { line: error.marker().line(), text })
            }
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    /// Parses the node that begins with `start_event`, including its children.
    fn parse_node(
        &mut self,
        start_event: Event<'a>,
        line: usize,
        depth_left: usize,
    ) -> Result<Node, SyntaxError> {
        let reject = |text: &str| Err(SyntaxError { line, text: text.to_owned() });
        if depth_left == 0 {
            return reject("the value is nested too deeply");
        }

        let content = match start_event {
            Event::Scalar(text, style, ..) => {
                Content::Scalar { text: text.into_owned(), plain: style == ScalarStyle::Plain }
            }
            Event::SequenceStart(..) => {
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break Content::List(items),
                        (item, line) => items.push(self.parse_node(item, line, depth_left - 1)?),
                    }
                }
            }
            Event::MappingStart(..) => {
                let mut pairs = Vec::new();
                loop {
                    match self.next()? {
                        (Event::MappingEnd, _) => break Content::Mapping(pairs),
                        (Event::Scalar(key, ..), line) => {
                            let (value, value_line) = self.next()?;
                            let value = self.parse_node(value, value_line, depth_left - 1)?;
                            pairs.push(Pair { key: key.into_owned(), line, value });
                        }
                        (_, line) => {
                            return Err(SyntaxError { line, text: "a key must be a scalar".to_owned() });
                        }
                    }
                }
            }
            Event::Alias(_) => return reject("aliases (*) are not supported; repeat the value"),
            _ => return reject("unexpected end of document; expected a value"),
        };
        Ok(Node { line, content })
    }
}

/// Returns whether an unquoted scalar means null.
pub fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}
