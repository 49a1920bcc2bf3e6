//! Notices panics on simulation threads. A runtime catches the panic of a task, so a failed
//! assertion would otherwise only look like a lost request.

use std::cell::RefCell;
use std::sync::Once;

thread_local! {
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Starts to record the first panic of each thread. Panics are still printed.
pub fn watch() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // This fails only while the thread ends.
            let _ = FIRST.try_with(|first| {
                first.borrow_mut().get_or_insert_with(|| panic.to_string());
            });
            print(panic);
        }));
    });
}

/// Returns the first panic on this thread since the last call.
pub fn take() -> Option<String> {
    FIRST.take()
}
