//! Takes locks in every mode, with and without a time limit, and converts and cancels some.

use std::time::Duration;

use tenure_client::{Error, Lock, Locked};

use super::context::Context;
use super::record::Mode;
use super::work::Work;

/// Number of tasks in each application.
pub const TASKS: usize = 2;
/// An exclusive lock, one that is also shared, and a semaphore.
pub const LOCKS: [&str; 3] = ["mutex", "table", "pool"];
/// Of the semaphore.
pub const CAPACITY: u32 = 3;

/// Takes one lock after another until the faults end.
pub async fn run(context: Context, task: usize) {
    while !context.is_calm() {
        let patience = if context.one_in(10) { context.up_to(1_000) } else { Duration::MAX };
        if let Ok(result) = tokio::time::timeout(patience, take_lock(&context, task)).await {
            context.expect("a lock", result);
        }

        context.record().waits.remove(&(context.pid, task));
        context.pause(600).await;
    }
}

async fn take_lock(context: &Context, task: usize) -> Result<(), Error> {
    let (name, mode) = match context.below(8) {
        0..=2 => (LOCKS[0], Mode::Exclusive),
        3 => (LOCKS[1], Mode::Exclusive),
        4 | 5 => (LOCKS[1], Mode::Shared),
        _ => (LOCKS[2], Mode::Permits(1 + context.below(CAPACITY.into()) as u32)),
    };
    let lock = configure(context, name, mode).await?;
    let duration = context.up_to(if context.one_in(12) { 1_500 } else { 150 });
    let work = Work { mode, duration: Some(duration), ..Work::new(context) };

    context.record().waits.insert((context.pid, task), name);
    let granted = match context.below(8) {
        0 => lock.try_acquire().await?,
        1 | 2 => lock.acquire_within(context.up_to(2_000)).await?,
        _ => Some(lock.acquire().await?),
    };
    context.record().waits.remove(&(context.pid, task));

    match granted {
        None => Ok(()),
        Some(locked) if name == LOCKS[1] && context.one_in(3) => convert(context, locked, work).await,
        Some(locked) => {
            let work = Work { is_stubborn: context.one_in(2), ..work };
            locked.run(|held| async move { work.run(context, &held).await }).await
        }
    }
}

async fn configure(context: &Context, name: &str, mode: Mode) -> Result<Lock, Error> {
    let lock = context.client.lock(name).ttl(context.ttl());
    let lock = match mode {
        Mode::Exclusive => lock,
        Mode::Shared => lock.shared(),
        Mode::Permits(permits) => lock.permits(permits, CAPACITY),
    };

    let lock = if context.one_in(6) { lock.delay(Duration::from_secs(1)) } else { lock };
    Ok(if context.one_in(3) { lock } else { lock.session(&context.shared_session().await?) })
}

/// Works in one mode, and then twice in the other one of shared and exclusive.
async fn convert(context: &Context, mut locked: Locked, mut work: Work) -> Result<(), Error> {
    work.run(context, &locked).await;

    for _ in 0..2 {
        if work.mode == Mode::Exclusive {
            locked.downgrade().await?;
            work.mode = Mode::Shared;
        } else if locked.upgrade().await? {
            work.mode = Mode::Exclusive;
        }
        Work { duration: Some(context.up_to(100)), ..work }.run(context, &locked).await;
    }
    locked.release().await
}
