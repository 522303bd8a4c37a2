//! Formats a node's event as one readable line, for `node watch` and `multiraft dev`.
//!
//! ```text
//! 2022-07-27T01:38:07.123Z  LeaderUpdated          group 1  term 300  leader 3
//! ```

use multiraft_engine::types::NodeId;
use multiraft_proto::node::Event;
use multiraft_server_client::event::{EventText, Tone, describe};
use owo_colors::{OwoColorize, Stream, Style};

/// Formats the event as a line without colour. If `node` is given, the line names it as the event's source.
pub(crate) fn plain_line(event: &Event, node: Option<NodeId>) -> String {
    line(&describe(event), node, |text, _| text.to_owned())
}

/// Formats the event as a line for standard output, in colour if that is a terminal.
pub(crate) fn coloured_line(event: &Event, node: Option<NodeId>) -> String {
    line(&describe(event), node, |text, style| {
        text.if_supports_color(Stream::Stdout, |text| text.style(style))
            .to_string()
    })
}

/// Builds the line. `paint` applies a style to one part of the line, or returns that part unchanged.
fn line(text: &EventText, node: Option<NodeId>, paint: impl Fn(&str, Style) -> String) -> String {
    let kind_style = match text.tone {
        Tone::Good => Style::new().green(),
        Tone::Bad => Style::new().red(),
        Tone::Notice => Style::new().yellow(),
        Tone::Quiet => Style::new(),
    };
    let mut parts = vec![paint(&format!("{:24}", text.time), Style::new().dimmed())];
    if let Some(node) = node {
        parts.push(format!("node {node:<2}"));
    }
    parts.push(paint(&format!("{:21}", text.kind), kind_style));
    parts.extend(
        text.fields
            .iter()
            .map(|(name, value)| format!("{name} {value}")),
    );
    parts.join("  ").trim_end().to_owned()
}

#[cfg(test)]
mod tests;
