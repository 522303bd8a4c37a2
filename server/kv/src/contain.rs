//! A panic while one group's entry is applied ends that replica and not the process.
//!
//! What an entry has changed by then is in the group's memory alone, which is given up before anybody looks at it:
//! nothing half done reaches the store. Everywhere else a panic ends the process, by the hook in `main.rs`, which asks
//! here.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use multiraft_engine::state_machine::GroupError;

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic of this thread, now, is caught and concerns one group.
pub fn is_contained() -> bool {
    IS_CONTAINED.get()
}

/// Runs `body`; a panic in it is an error of the group that it works for.
pub(crate) fn contain<T>(body: impl FnOnce() -> T) -> Result<T, GroupError> {
    let was_contained = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(body));
    IS_CONTAINED.set(was_contained);
    result.map_err(|panic| GroupError::Damaged(format!("an assertion failed: {}", text(&*panic))))
}

fn text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("without a message")
}
