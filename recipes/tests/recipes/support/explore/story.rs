//! The path to a state, for error messages and for repeating it on another store.

use std::fmt::{self, Debug};
use std::rc::Rc;

use super::client::Ask;
use super::scene::Choice;
use super::troupe::Client;

/// The events on the path, as a list that starts with the last one.
#[derive(Clone, Default)]
pub struct Story(Option<Rc<(Deed, Story)>>);

#[derive(Clone, Debug)]
pub enum Deed {
    /// A request made before the exploration began.
    Prepared(Ask),
    Asked(usize, Rc<Client>),
    Ended(i64),
}

impl Story {
    pub fn add(&mut self, event: Deed) {
        *self = Story(Some(Rc::new((event, self.clone()))));
    }

    /// Returns the events, oldest first.
    pub fn deeds(&self) -> Vec<Deed> {
        let mut events = Vec::new();
        let mut node = self;
        while let Story(Some(last)) = node {
            events.push(last.0.clone());
            node = &last.1;
        }

        events.reverse();
        events
    }
}

/// Prints the choices that led to the state.
impl Debug for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let choices = self.deeds().into_iter().filter_map(|event| match event {
            Deed::Prepared(_) => None,
            Deed::Asked(client, _) => Some(Choice::Step(client)),
            Deed::Ended(lease) => Some(Choice::Expire(lease)),
        });
        f.debug_list().entries(choices).finish()
    }
}
