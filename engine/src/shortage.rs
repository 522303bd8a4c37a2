//! A lack of file descriptors or kernel memory. It passes, and says nothing about the file that was wanted.

use std::error::Error;
use std::io::{self, ErrorKind};

/// `ENFILE` and `EMFILE`, which have no [`ErrorKind`].
const NO_DESCRIPTOR: [i32; 2] = [23, 24];

/// Whether an error, or one of its causes, is such a lack. A caller must not repeat a failed sync for it.
pub fn is_shortage(error: &(dyn Error + 'static)) -> bool {
    let Some(error) = error.downcast_ref::<io::Error>() else {
        return error.source().is_some_and(is_shortage);
    };
    // The `tempfile` crate keeps only the text of the system's error, and appends a path.
    let text = error.to_string();
    let is_named = |code| text.starts_with(&io::Error::from_raw_os_error(code).to_string());
    error.kind() == ErrorKind::OutOfMemory
        || NO_DESCRIPTOR.into_iter().any(is_named)
        || error.get_ref().is_some_and(|inner| is_shortage(inner))
}

#[cfg(test)]
#[test]
fn a_shortage_is_recognized_inside_other_errors() {
    use crate::snapshot::SnapshotError;

    for (code, passes) in [(12, true), (23, true), (24, true), (5, false), (28, false)] {
        let error = || io::Error::from_raw_os_error(code);
        let with_path = io::Error::new(error().kind(), format!("{} at path", error()));
        for error in [
            error(),
            with_path,
            io::Error::other(SnapshotError::Io(error())),
        ] {
            assert_eq!(is_shortage(&error), passes, "{error}");
        }
    }
}
