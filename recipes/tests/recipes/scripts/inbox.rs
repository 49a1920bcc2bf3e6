//! Collects the responses and events that the clients of a script receive.

use std::cell::RefCell;
use std::rc::Rc;

use tenure_proto::etcdserverpb::Compare;
use tenure_proto::tenure::v1::Guard;

/// The messages of all clients. Clones share them, so that tasks can add to them.
#[derive(Clone, Default)]
pub struct Inbox {
    /// The recipient and the text of each message that has not been printed.
    messages: Rc<RefCell<Vec<(String, String)>>>,
    /// The guards that clients have received. Locks that were granted together share a token.
    guards: Rc<RefCell<Vec<Guard>>>,
}

impl Inbox {
    pub fn add(&self, recipient: &str, text: String) {
        self.messages.borrow_mut().push((recipient.to_owned(), text));
    }

    pub fn take(&self) -> Vec<(String, String)> {
        self.messages.take()
    }

    pub fn keep_guard(&self, guard: Option<&Guard>) {
        self.guards.borrow_mut().extend(guard.cloned());
    }

    /// Returns the condition of the guard for the lock or election `name`.
    pub fn guard(&self, name: &str, token: i64) -> Option<Compare> {
        let guards = self.guards.borrow();
        let with_token = guards.iter().filter(|guard| guard.token == token);
        with_token
            .filter_map(|guard| guard.compare.clone())
            .find(|compare| compare.key.split(|byte| *byte == b'/').nth(3) == Some(name.as_bytes()))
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
