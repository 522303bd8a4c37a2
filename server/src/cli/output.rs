//! Prints text, values and protobuf messages (as JSON) to standard output, and notes to standard error.
//!
//! Prose is wrapped to the width of a terminal, and data is never wrapped.
//!
//! | Output | Prose | Data |
//! |---|---|---|
//! | Text on standard output | `print_message` | `print_line` |
//! | Text on standard error | `print_note` | `print_unwrapped_note` |
//! | Text, or a protobuf message with `--json` | `print_response` | `print_data` |
//! | Text, or any JSON value with `--json` | `print_json_or_text` | |

use std::io::{self, IsTerminal, Write as _};

use multiraft_proto::descriptor_pool;
use prost::{Message, Name};
use prost_reflect::DynamicMessage;
use serde_json::Value;

use super::{Failure, escape, wrap};

/// Writes the text and a newline to standard output.
///
/// # Errors
/// Returns [`Failure::Output`] if the write fails. For a closed pipe, that failure prints nothing and has exit code 0.
pub(crate) fn print_line(text: &str) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}")?;
    stdout.flush()?;
    Ok(())
}

/// Writes prose to standard output, wrapped for a terminal. Data must not be wrapped, and uses [`print_line`].
pub(crate) fn print_message(text: &str) -> Result<(), Failure> {
    print_line(&wrap::for_stream(&io::stdout(), text))
}

/// Writes prose to standard error, wrapped for a terminal.
pub(crate) fn print_note(text: &str) {
    print_unwrapped_note(&wrap::for_stream(&io::stderr(), text));
}

/// Writes the text to standard error unchanged. A write error is ignored, because it cannot be reported anywhere.
pub(super) fn print_unwrapped_note(text: &str) {
    writeln!(io::stderr(), "{text}").ok();
}

/// Prints the value of a key. A file or a pipe gets exactly its bytes, and a terminal gets a readable line.
pub(super) fn print_value(value: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    if stdout.is_terminal() {
        return print_line(&printable(value));
    }
    stdout.write_all(value)?;
    stdout.flush()?;
    Ok(())
}

/// Prints the response as JSON if `is_json` is set. Otherwise prints `text`, wrapped for a terminal. `what` names the command in
/// error messages.
pub(super) fn print_response<M: Message + Name>(
    what: &'static str,
    is_json: bool,
    response: &M,
    text: &str,
) -> Result<(), Failure> {
    print_data(
        what,
        is_json,
        response,
        &wrap::for_stream(&io::stdout(), text),
    )
}

/// Prints the response as JSON if `is_json` is set. Otherwise prints `text` without wrapping it.
pub(super) fn print_data<M: Message + Name>(
    what: &'static str,
    is_json: bool,
    response: &M,
    text: &str,
) -> Result<(), Failure> {
    if is_json {
        print_line(&json_line(what, response)?)
    } else {
        print_line(text)
    }
}

/// Formats the message as proto3 JSON, on one line.
///
/// # Errors
/// The message has a time or a duration that proto3 JSON cannot represent.
pub(crate) fn json_line<M: Message + Name>(
    what: &'static str,
    message: &M,
) -> Result<String, Failure> {
    let descriptor = descriptor_pool()
        .get_message_by_name(&M::full_name())
        .expect("the pool holds all generated messages");
    let mut dynamic = DynamicMessage::new(descriptor);
    dynamic
        .transcode_from(message)
        .expect("the descriptor belongs to the message's type");
    serde_json::to_string(&dynamic).map_err(|source| Failure::Json { what, source })
}

/// Returns the bytes unchanged if they are plain text, which may include newlines and tabs.
///
/// Other bytes are escaped, so that a value cannot send control sequences to a terminal.
pub(crate) fn printable(bytes: &[u8]) -> String {
    let plain = |c: char| !c.is_control() || matches!(c, '\n' | '\t' | '\r');
    match std::str::from_utf8(bytes) {
        Ok(text) if text.chars().all(plain) => text.to_owned(),
        Ok(_) | Err(_) => escape(bytes),
    }
}

/// Prints `json` if `is_json` is set. Otherwise prints `text`, wrapped for a terminal.
pub(super) fn print_json_or_text(is_json: bool, json: &Value, text: &str) -> Result<(), Failure> {
    if is_json {
        print_line(&json.to_string())
    } else {
        print_message(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_not_plain_text_are_escaped() {
        for (bytes, line, value) in [
            (&b"hello"[..], "hello", "hello"),
            ("grün".as_bytes(), "grün", "grün"),
            (b"a\tb\nc\\", "a\\tb\\nc\\\\", "a\tb\nc\\"),
            (
                b"\xff\x00ok\xc3",
                "\\xff\\u{0}ok\\xc3",
                "\\xff\\u{0}ok\\xc3",
            ),
            (b"\x1b[31m", "\\u{1b}[31m", "\\u{1b}[31m"),
            (b"", "", ""),
        ] {
            assert_eq!(
                (escape(bytes), printable(bytes)),
                (line.into(), value.into()),
                "{bytes:?}"
            );
        }
    }
}
