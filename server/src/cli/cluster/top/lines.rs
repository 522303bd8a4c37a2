//! Wraps or truncates the lines of `top` to the width of the screen.

use crate::cli::wrap::fill_lines;

/// Wraps the text between words. Even a suggested shell command is wrapped, because the screen would otherwise cut off its end.
pub(super) fn wrapped(text: &str, width: usize) -> Vec<String> {
    fill_lines(text.split_terminator(' '), width)
}

/// Truncates the line to `width` characters, with an ellipsis. `--json` still shows the whole text.
pub(super) fn clipped(line: String, width: usize) -> String {
    if line.chars().count() <= width {
        return line;
    }
    line.chars().take(width - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use multiraft_proto::console::{Activity, Event, Node, OverviewResponse, Problem};

    use super::super::{View, screen};

    #[test]
    fn long_texts_of_problems_nodes_and_events_fit_80_columns() {
        let long = |word: &str| format!("{word} ").repeat(40);
        let event = Event {
            text: long("event"),
            ..Event::default()
        };
        let overview = OverviewResponse {
            problems: vec![Problem {
                title: long("title"),
                cause: long("cause"),
                ..Problem::default()
            }],
            nodes: vec![Node {
                // The reason why the node does not respond.
                silence: long("silence"),
                ..Node::default()
            }],
            activity: Some(Activity {
                events: vec![event],
                ..Activity::default()
            }),
            ..OverviewResponse::default()
        };
        let view = View {
            overview,
            survey: None,
            survey_failure: None,
        };
        let text = owo_colors::with_override(false, || screen(&view, 80).join("\n"));
        assert!(
            text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        assert_eq!(
            ["title", "cause", "event"].map(|word| text.matches(word).count()),
            [40; 3]
        );
    }
}
