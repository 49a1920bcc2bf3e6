//! The path to a state, for error messages and for repeating it on another store.

use std::fmt::{self, Debug};
use std::rc::Rc;

use super::cache::Client;
use super::client::Call;
use super::state::Choice;

/// The events on the path, as a list that starts with the last one.
#[derive(Clone, Default)]
pub struct Trace(Option<Rc<(TraceEvent, Trace)>>);

#[derive(Clone, Debug)]
pub enum TraceEvent {
    /// A request made before the exploration began.
    Prepared(Call),
    Called(usize, Rc<Client>),
    Expired(i64),
}

impl Trace {
    pub fn add(&mut self, event: TraceEvent) {
        *self = Trace(Some(Rc::new((event, self.clone()))));
    }

    /// Returns the events, oldest first.
    pub fn events(&self) -> Vec<TraceEvent> {
        let mut events = Vec::new();
        let mut node = self;
        while let Trace(Some(last)) = node {
            events.push(last.0.clone());
            node = &last.1;
        }

        events.reverse();
        events
    }
}

/// Prints the choices that led to the state.
impl Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let choices = self.events().into_iter().filter_map(|event| match event {
            TraceEvent::Prepared(_) => None,
            TraceEvent::Called(client, _) => Some(Choice::Step(client)),
            TraceEvent::Expired(lease) => Some(Choice::Expire(lease)),
        });
        f.debug_list().entries(choices).finish()
    }
}
