//! Wraps messages to the width of the terminal. Lines break between words, but never within a command that a user may paste.

use std::io::IsTerminal;

use crossterm::terminal;

/// The program names that identify a command without backticks.
///
/// Such a command starts a line or follows a colon, and extends to the end of the line.
const PROGRAMS: [&str; 3] = ["multiraft ", "etcdctl ", "kube-apiserver "];

/// Returns the terminal's width in columns, or `None` if the stream is not a terminal or the width is unknown.
pub(super) fn terminal_width(stream: &impl IsTerminal) -> Option<usize> {
    let (width, _) = stream.is_terminal().then(terminal::size)?.ok()?;
    (width > 0).then_some(width.into())
}

/// Wraps the text if the stream is a terminal, and otherwise returns it unchanged.
pub(super) fn for_stream(stream: &impl IsTerminal, text: &str) -> String {
    let Some(width) = terminal_width(stream) else {
        return text.to_owned();
    };
    let lines = text.split('\n').map(|line| wrapped(line, width).join("\n"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Wraps one line, and repeats its indentation on each new line. A word or a command that exceeds the width is not split.
pub(crate) fn wrapped(line: &str, width: usize) -> Vec<String> {
    // Table rows and coloured lines have a layout of their own.
    if line.contains(['│', '\x1b']) {
        return vec![line.to_owned()];
    }
    let text = line.trim_start_matches(' ');
    let indent = &line[..line.len() - text.len()];
    let lines = fill_lines(units(text), width.saturating_sub(indent.len()));
    lines.iter().map(|line| format!("{indent}{line}")).collect()
}

/// Joins the units (pieces of text that must not be broken) with spaces, into as few lines as the width allows.
pub(super) fn fill_lines<'a>(
    units: impl IntoIterator<Item = &'a str>,
    width: usize,
) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for unit in units {
        match lines.last_mut() {
            Some(line) if line.chars().count() + unit.chars().count() < width => {
                line.extend([" ", unit]);
            }
            Some(_) | None => lines.push(unit.to_owned()),
        }
    }
    lines
}

/// Splits a line into the units that must not be broken: words and commands.
fn units(mut rest: &str) -> Vec<&str> {
    let mut units: Vec<&str> = Vec::new();
    while !rest.is_empty() {
        let previous = units.iter().rfind(|unit| !unit.is_empty());
        let is_command = previous.is_none_or(|unit| unit.ends_with(':'))
            && PROGRAMS.iter().any(|program| rest.starts_with(program));
        // A unit ends at the first space outside backticks. A command without backticks takes the rest of the line.
        let mut is_quoted = false;
        let split = rest.split_once(|c| {
            is_quoted ^= c == '`';
            c == ' ' && !is_quoted && !is_command
        });
        let (unit, after) = split.unwrap_or((rest, ""));
        units.push(unit);
        rest = after;
    }
    units
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_between_words_and_around_commands() {
        for (line, want) in [
            ("", ""),
            ("grün  und rot", "grün  und rot"),
            ("one two threes", "one two\nthrees"),
            ("  try: one two", "  try: one\n  two"),
            ("at node-1.example:80 now", "at\nnode-1.example:80\nnow"),
            ("run `kv get a b c`, or", "run\n`kv get a b c`,\nor"),
            ("  etcdctl get a key", "  etcdctl get a key"),
            ("undo: multiraft kv del a", "undo:\nmultiraft kv del a"),
            ("do:  multiraft kv del a", "do: \nmultiraft kv del a"),
            ("a multiraft node", "a multiraft\nnode"),
            ("│ one ┆ two ┆ three │", "│ one ┆ two ┆ three │"),
            ("\x1b[31mone two\x1b[0m", "\x1b[31mone two\x1b[0m"),
        ] {
            assert_eq!(wrapped(line, 13).join("\n"), want);
        }
    }
}
