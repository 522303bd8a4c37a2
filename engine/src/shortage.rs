//! Recognizes a shortage of file descriptors or kernel memory. Such an error is transient, and says nothing about the file.
//!
//! Callers therefore wait, retry or fail one request, and do not treat the file as corrupt.
//! `docs/internals/store.md#lack-of-descriptors-or-memory` lists the effect on each kind of work.

use std::error::Error;
use std::io::{self, ErrorKind};

/// The error codes `ENFILE` and `EMFILE` (too many open files), which have no [`ErrorKind`].
const NO_DESCRIPTOR: [i32; 2] = [23, 24];

/// Whether an error, or one of its causes, is a shortage of file descriptors or kernel memory.
///
/// A failed `fsync` must not be retried even if this returns true, because a second one can succeed although the data is lost.
pub fn is_shortage(error: &(dyn Error + 'static)) -> bool {
    let Some(error) = error.downcast_ref::<io::Error>() else {
        return error.source().is_some_and(is_shortage);
    };
    error.kind() == ErrorKind::OutOfMemory
        || has_code(error, &NO_DESCRIPTOR)
        || error.get_ref().is_some_and(|inner| is_shortage(inner))
}

/// Whether an error is an operating system error with one of these codes.
///
/// The function compares error messages, because the `tempfile` crate hides the code. That crate wraps an error in a private type,
/// for which `raw_os_error` returns `None` and `source` skips the original. Only the original's message remains, followed by a path.
pub fn has_code(error: &io::Error, codes: &[i32]) -> bool {
    let text = error.to_string();
    let starts_with_message_of =
        |code: &i32| text.starts_with(&io::Error::from_raw_os_error(*code).to_string());
    codes.iter().any(starts_with_message_of)
}

#[cfg(test)]
#[test]
fn a_shortage_is_recognized_inside_other_errors() {
    use crate::snapshot::SnapshotError;

    // The codes are ENOMEM, ENFILE, EMFILE, EIO and ENOSPC.
    for (code, is_expected) in [(12, true), (23, true), (24, true), (5, false), (28, false)] {
        let error = || io::Error::from_raw_os_error(code);
        let with_path = io::Error::new(error().kind(), format!("{} at path", error()));
        for error in [
            error(),
            with_path,
            io::Error::other(SnapshotError::Io(error())),
        ] {
            assert_eq!(is_shortage(&error), is_expected, "{error}");
        }
    }
}
