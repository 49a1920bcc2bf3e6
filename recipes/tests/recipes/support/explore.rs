//! Explores every interleaving of a few clients. Each client stops before every call to the store
//! until it is scheduled, and sessions can end at any moment in between. A state that was seen
//! before is not explored again, because its future is the same.
//!
//! These modules keep the number of states small enough to see all of them, without missing any
//! behaviour:
//! - `client`: a client's state is what it was told and has not forgotten.
//! - `print`: only the order of revisions counts.
//! - `scene`: a state consists of the live sessions, the stored keys and each client's knowledge.
//!   Clients that have ended, and sessions whose end would have no effect, are left out. A
//!   transaction that is bound to conflict does so at once. A client that waits for a change is
//!   told of it at once.
//!
//! Two things make it fast: `shelf` is a store that is copied instead of being brought to the same
//! state again, and each client is run once for each thing that it can come to know, however many
//! scenes contain it. `replay` repeats a sample of the paths on the whole server in memory and
//! expects the same keys.

mod client;
mod print;
mod replay;
mod scene;
mod shelf;
mod story;
mod troupe;

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use client::{Answer, Ask, Gated};
pub use scene::{Choice, Forgotten, Planted, Rules, Scene};
pub use shelf::Shelf;

/// One of this many visited states is reproduced on the whole server.
const REPLAYED: usize = 1_000;

/// Size of an exploration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Explored {
    #[expect(dead_code, reason = "tests print it through `Debug`")]
    pub states: usize,
    /// Includes repeated visits, which are necessary if a client had more conflicts on the way to
    /// the state.
    pub visits: usize,
    pub ends: usize,
}

/// Follows every path from `begin`. Calls `audit` for each step with the scenes before and after
/// it. Calls `check` for each state, with `true` if nothing more can happen. Both panic if
/// something is wrong, and the panic's message then includes the path.
pub fn explore(begin: Scene, audit: impl Fn(&Scene, &Scene), check: impl Fn(&Scene, bool)) -> Explored {
    let mut explored = Explored::default();
    let mut seen: HashMap<u64, Vec<u32>> = HashMap::from([(begin.portrait(), begin.overtaken())]);
    let mut left = vec![begin];
    while let Some(scene) = left.pop() {
        explored.visits += 1;
        let choices = scene.choices_that_matter();
        at(&scene, || {
            check(&scene, choices.is_empty());
            assert!(!scene.is_stuck(), "{:?} wait for ever", scene.unfinished());
            if explored.visits % REPLAYED == 1 {
                replay::replay(&scene);
            }
        });
        explored.ends += usize::from(choices.is_empty());
        for choice in choices.into_iter().rev() {
            let next = at(&scene, || {
                let next = scene.after(choice);
                audit(&scene, &next);
                next
            });
            // A client's number of conflicts in a row does not affect its future as long as it
            // stays below `tries_max`. Another visit is needed only to check that for higher
            // numbers.
            let overtaken = next.overtaken();
            match seen.get_mut(&next.portrait()) {
                Some(before) if overtaken.iter().zip(&*before).all(|(now, before)| now <= before) => continue,
                Some(before) => {
                    before.iter_mut().zip(&overtaken).for_each(|(most, now)| *most = *now.max(most))
                }
                None => drop(seen.insert(next.portrait(), overtaken)),
            }
            left.push(next);
        }
    }
    Explored { states: seen.len(), ..explored }
}

/// Asserts that the exploration finds a planted mistake and reports it with these words.
pub fn finds(words: &str, explore: impl FnOnce() -> Explored) {
    let said =
        catch_unwind(AssertUnwindSafe(explore)).expect_err("a mistake was planted and nothing is wrong");
    let said = said.downcast_ref::<String>().cloned().unwrap_or_default();
    assert!(said.contains(words), "not {words:?} but: {said}");
}

/// Runs `act` and adds the path to the message of a panic in it.
fn at<T>(scene: &Scene, act: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|said| {
        let said =
            said.downcast_ref::<String>().cloned().or_else(|| Some((*said.downcast_ref::<&str>()?).into()));
        panic!("{} after {:?}", said.unwrap_or_default(), scene.story)
    })
}

/// Follows one random path to its end, for scenes with too many clients to follow all paths.
/// `chance` returns a random number below its argument.
pub fn wander(
    mut scene: Scene,
    on_death: impl Fn(&mut Scene),
    check: impl Fn(&Scene, bool),
    mut chance: impl FnMut(usize) -> usize,
) {
    loop {
        let choices = scene.choices();
        at(&scene, || check(&scene, choices.is_empty()));
        assert!(!scene.is_stuck(), "{:?} wait for ever after {:?}", scene.unfinished(), scene.story);
        if choices.is_empty() {
            return replay::replay(&scene);
        }
        // Sessions must end rarely, or no client would achieve anything.
        let steps = choices.iter().filter(|choice| matches!(choice, Choice::Step(_))).count();
        let all = if steps > 0 && chance(20) > 0 { steps } else { choices.len() };
        let choice = choices[chance(all)];
        scene.follow(choice);
        if matches!(choice, Choice::Expire(_)) {
            on_death(&mut scene);
        }
    }
}
