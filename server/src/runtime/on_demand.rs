//! Values that many members never need. They are created when they are first asked for.

use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;

/// A value that takes long to create, so that this happens on another thread.
pub struct OnDemand<T> {
    create: fn() -> T,
    value: OnceCell<T>,
}

impl<T: Send + 'static> OnDemand<T> {
    pub fn new(create: fn() -> T) -> OnDemand<T> {
        OnDemand { create, value: OnceCell::new() }
    }

    /// Returns the value, creating it on a blocking thread on the first call.
    pub async fn get(&self) -> &T {
        let create = self.create;
        // `spawn_blocking` fails during runtime shutdown; create the value inline in that case.
        let init = || async move { spawn_blocking(create).await.unwrap_or_else(|_| create()) };
        self.value.get_or_init(init).await
    }
}
