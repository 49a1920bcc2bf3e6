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
            Event::SequenceStart(..) => Content::List(self.parse_items(depth_left - 1)?),
            Event::MappingStart(..) => Content::Mapping(self.parse_pairs(depth_left - 1)?),
            Event::Alias(_) => return reject("aliases (*) are not supported; repeat the value"),
            _ => return reject("unexpected end of document; expected a value"),
        };
        Ok(Node { line, content })
    }

    /// Parses the items of a sequence that has begun, and consumes its end.
    fn parse_items(&mut self, depth_left: usize) -> Result<Vec<Node>, SyntaxError> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(items),
                (start_event, line) => items.push(self.parse_node(start_event, line, depth_left)?),
            }
        }
    }

    /// Parses the pairs of a mapping that has begun, and consumes its end. Keys must be scalars.
    fn parse_pairs(&mut self, depth_left: usize) -> Result<Vec<Pair>, SyntaxError> {
        let mut pairs = Vec::new();
        loop {
            let (key_event, line) = self.next()?;
            let key = match key_event {
                Event::MappingEnd => return Ok(pairs),
                Event::Scalar(key, ..) => key.into_owned(),
                _ => return Err(SyntaxError { line, text: "a key must be a scalar".to_owned() }),
            };

            let (value_event, value_line) = self.next()?;
            let value = self.parse_node(value_event, value_line, depth_left)?;
            pairs.push(Pair { key, line, value });
        }
    }
}

/// Returns whether an unquoted scalar means null.
pub fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}
