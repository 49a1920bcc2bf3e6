//! Explores every interleaving of a few clients. Each client stops before every call to the store
//! until it is scheduled, and sessions can end at any moment in between. A state that was seen
//! before is not explored again, because its future is the same.
//!
//! These modules keep the number of states small enough to see all of them, without missing any
//! behaviour:
//! - `client`: a client's state consists of the responses that it still depends on.
//! - `fingerprint`: only the order of revisions counts.
//! - `state`: a state consists of the live sessions, the stored keys and each client's knowledge.
//!   Clients that have ended, and sessions whose end would have no effect, are left out. A
//!   transaction that is bound to conflict does so at once. A client that waits for a change is
//!   notified immediately.
//!
//! Two things make it fast: `store` is copied instead of being rebuilt, and `cache` runs each client
//! once per distinct knowledge, however many states contain it. `replay` repeats a sample of the
//! paths on the whole server in memory and expects the same keys.

mod cache;
mod client;
mod fingerprint;
mod replay;
mod state;
mod store;
mod trace;

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use client::{Call, Gated, Reply};
pub use state::{Choice, IsObsolete, Planted, Rules, SystemState};
pub use store::ModelStore;

/// One of this many visited states is reproduced on the whole server.
const REPLAY_INTERVAL: usize = 1_000;

/// Size of an exploration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Explored {
    #[expect(dead_code, reason = "tests print it through `Debug`")]
    pub states: usize,
    /// Includes repeated visits, which are necessary if a client had more conflicts on the way to
    /// the state.
    pub visits: usize,
    pub final_states: usize,
}

/// Follows every path from `initial`. Calls `audit` for each step with the states before and after
/// it. Calls `check` for each state, with `true` if nothing more can happen. Both panic if
/// something is wrong, and the panic's message then includes the path.
pub fn explore(
    initial: SystemState,
    audit: impl Fn(&SystemState, &SystemState),
    check: impl Fn(&SystemState, bool),
) -> Explored {
    let mut explored = Explored::default();
    let mut seen: HashMap<u64, Vec<u32>> = HashMap::from([(initial.fingerprint(), initial.conflicts())]);
    let mut stack = vec![initial];

    while let Some(state) = stack.pop() {
        explored.visits += 1;
        let choices = state.reduced_choices();
        with_trace(&state, || {
            check(&state, choices.is_empty());
            assert!(!state.is_stuck(), "clients {:?} are deadlocked", state.unfinished());
            if explored.visits % REPLAY_INTERVAL == 1 {
                replay::replay(&state);
            }
        });

        explored.final_states += usize::from(choices.is_empty());
        for choice in choices.into_iter().rev() {
            let next = with_trace(&state, || {
                let next = state.after(choice);
                audit(&state, &next);
                next
            });

            // A client's number of conflicts in a row does not affect its future as long as it
            // stays below `max_conflicts`. Another visit is needed only to check that for higher
            // numbers.
            let conflicts = next.conflicts();
            match seen.get_mut(&next.fingerprint()) {
                Some(before) if conflicts.iter().zip(&*before).all(|(now, before)| now <= before) => continue,
                Some(before) => {
                    for (max, count) in before.iter_mut().zip(&conflicts) {
                        *max = *count.max(max);
                    }
                }
                None => drop(seen.insert(next.fingerprint(), conflicts)),
            }
            stack.push(next);
        }
    }

    Explored { states: seen.len(), ..explored }
}

/// Asserts that the exploration finds a planted bug, with `expected` in its message.
pub fn assert_finds(expected: &str, explore: impl FnOnce() -> Explored) {
    let payload = catch_unwind(AssertUnwindSafe(explore)).expect_err("the planted bug was not found");
    let message = payload.downcast_ref::<String>().cloned().unwrap_or_default();
    assert!(message.contains(expected), "expected {expected:?}, got: {message}");
}

/// Runs `action` and adds the path to the message of a panic in it.
fn with_trace<T>(state: &SystemState, action: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(action)).unwrap_or_else(|payload| {
        let message = payload
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| Some((*payload.downcast_ref::<&str>()?).into()));
        panic!("{} after {:?}", message.unwrap_or_default(), state.trace)
    })
}

/// Follows one random path to its end, for states with too many clients to follow all paths.
/// `random` returns a random number below its argument.
pub fn random_walk(
    mut state: SystemState,
    on_expire: impl Fn(&mut SystemState),
    check: impl Fn(&SystemState, bool),
    mut random: impl FnMut(usize) -> usize,
) {
    loop {
        let choices = state.choices();
        with_trace(&state, || check(&state, choices.is_empty()));
        assert!(!state.is_stuck(), "clients {:?} are deadlocked after {:?}", state.unfinished(), state.trace);
        if choices.is_empty() {
            return replay::replay(&state);
        }

        // Sessions must end rarely, or no client would achieve anything.
        let steps = choices.iter().filter(|choice| matches!(choice, Choice::Step(_))).count();
        let choice_count = if steps > 0 && random(20) > 0 { steps } else { choices.len() };
        let choice = choices[random(choice_count)];
        state.apply(choice);
        if matches!(choice, Choice::Expire(_)) {
            on_expire(&mut state);
        }
    }
}
