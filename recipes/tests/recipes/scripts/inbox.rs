//! Collects the responses and events that the clients of a script receive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tenure_proto::tenure::v1::Guard;

/// The messages of all clients. Clones share them, so that tasks can add to them.
#[derive(Clone, Default)]
pub struct Inbox {
    /// The recipient and the text of each message that has not been printed.
    messages: Rc<RefCell<Vec<(String, String)>>>,
    /// The guards that clients have received, by token.
    guards: Rc<RefCell<BTreeMap<i64, Guard>>>,
}

impl Inbox {
    pub fn add(&self, recipient: &str, text: String) {
        self.messages.borrow_mut().push((recipient.to_owned(), text));
    }

    pub fn take(&self) -> Vec<(String, String)> {
        self.messages.take()
    }

    pub fn keep_guard(&self, guard: Option<&Guard>) {
        self.guards.borrow_mut().extend(guard.map(|guard| (guard.token, guard.clone())));
    }

    pub fn guard(&self, token: i64) -> Option<Guard> {
        self.guards.borrow().get(&token).cloned()
    }
}

/// Converts the name of an enum value, such as `TARGET_GONE`, to words.
pub fn words(name: &str) -> String {
    name.to_lowercase().replace('_', " ")
}

/// Returns `text` after a comma if `condition` holds, and nothing otherwise.
pub fn remark(condition: bool, text: impl AsRef<str>) -> String {
    if condition { format!(", {}", text.as_ref()) } else { String::new() }
}

/// Returns a reason or a note in quotes after a comma, or nothing if it is empty.
pub fn quote(text: &str) -> String {
    remark(!text.is_empty(), format!("{text:?}"))
}
