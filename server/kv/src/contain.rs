//! Panic isolation: a panic while one group's entry is applied stops only that group's replica, and not the process. The state
//! machine applies each entry inside `contain_panic`.
//!
//! A half-applied entry has changed only the group's memory, which is discarded before any reader sees it. No partial change
//! reaches the store. Any other panic ends the process through the program's panic hook, which calls [`is_contained`] to tell the
//! two cases apart.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use multiraft_engine::state_machine::GroupError;

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic on this thread would currently be caught, and affect only one group.
pub fn is_contained() -> bool {
    IS_CONTAINED.get()
}

/// Runs `body`, and turns a panic in it into an error of the group.
pub(crate) fn contain_panic<T>(body: impl FnOnce() -> T) -> Result<T, GroupError> {
    let was_contained = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(body));
    IS_CONTAINED.set(was_contained);
    result.map_err(|panic| {
        GroupError::Damaged(format!("an assertion failed: {}", panic_message(&*panic)))
    })
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let panic_message = panic.downcast_ref::<String>().map(String::as_str);
    panic_message
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("without a message")
}
