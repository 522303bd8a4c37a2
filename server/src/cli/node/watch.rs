//! Runs `node watch`, which prints a node's events, optionally filtered by group, kind and time.

use std::time::SystemTime;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use multiraft_proto::node::{Event, WatchRequest};
use multiraft_server_client::event::{KINDS, describe};
use multiraft_server_client::{Client, GroupRef};
use multiraft_server_service::config::values::{parse_duration, parse_group};
use prost_types::Timestamp;
use tonic::Request;

use super::event_line::coloured_line;
use super::node_args::PositionalNode;
use crate::cli::Failure;
use crate::cli::client_args::ConnectionArgs;
use crate::cli::output::print_data;

/// The fields of the API's `Event`, in the order of [`KINDS`].
const FIELD_NAMES: [&str; KINDS.len()] = [
    "member_ready",
    "leader_updated",
    "membership_changed",
    "send_snapshot_started",
    "send_snapshot_completed",
    "send_snapshot_aborted",
    "snapshot_received",
    "snapshot_recovered",
    "snapshot_created",
    "snapshot_compacted",
    "log_compacted",
    "logdb_compacted",
    "connection_established",
    "connection_failed",
];

/// The arguments of `multiraft node watch`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The output starts with the current state of groups and connections, each with the time of its last \
    change. New events follow. Connection events belong to no group, so --group omits them unless \
    --kind selects them.\n\n\
    Examples:\n  multiraft node watch\n  multiraft node watch 2 --group orders --kind LeaderUpdated,MembershipChanged\n  \
    multiraft node watch --since 10m\n  multiraft node watch --json | jq .leaderUpdated"
)]
pub(crate) struct Watch {
    #[command(flatten)]
    pub positional: PositionalNode,
    /// The id of the node to watch.
    ///
    /// The default is the first endpoint that responds. In a cluster with a directory, one endpoint reaches every node.
    #[arg(long = "node", value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub id: Option<u32>,
    /// The names or ids of the groups whose events are shown, separated by commas.
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',', value_parser = |text: &str| parse_group(text.trim()))]
    pub groups: Vec<GroupRef>,
    /// The kinds of events to show, separated by commas.
    ///
    /// The names of the Node API, such as `leader_updated`, are accepted too.
    #[arg(long = "kind", value_name = "KIND", value_delimiter = ',', ignore_case = true,
        value_parser = kind_parser())]
    pub kinds: Vec<String>,
    /// The time of the earliest event to show.
    ///
    /// The value is a timestamp, such as 2026-01-31T08:00:00Z, or a duration before now, such as 10m. The node
    /// keeps no event history. It reports a past event only if that event describes the current state.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<Timestamp>,
    /// How to reach the node.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

impl Watch {
    fn matches_filters(&self, event: &Event) -> bool {
        let text = describe(event);
        let is_kind = |kind: &String| kind.replace('_', "").eq_ignore_ascii_case(text.kind);
        let is_selected_kind = self.kinds.iter().any(is_kind);
        let passes_group_filter = match text.group() {
            Some(group_id) => self
                .groups
                .iter()
                .any(|group| group.to_string() == group_id),
            // An event without a group passes `--group` only if `--kind` selects it.
            None => is_selected_kind,
        };
        let is_recent = |since: &Timestamp| {
            let time = event.timestamp.unwrap_or_default();
            (time.seconds, time.nanos) >= (since.seconds, since.nanos)
        };
        (self.kinds.is_empty() || is_selected_kind)
            && (self.groups.is_empty() || passes_group_filter)
            && self.since.as_ref().is_none_or(is_recent)
    }
}

/// Returns a parser that accepts both names of each kind of event, such as `LeaderUpdated` and `leader_updated`.
fn kind_parser() -> PossibleValuesParser {
    let names = KINDS.into_iter().zip(FIELD_NAMES);
    PossibleValuesParser::new(names.map(|(kind, field)| PossibleValue::new(kind).alias(field)))
}

/// Parses a timestamp, or a duration that is counted back from the current time.
fn parse_since(text: &str) -> Result<Timestamp, String> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    let usage_hint = "write a time as in 2026-01-31T08:00:00Z, or a span as in 10m";
    let span = parse_duration(text).map_err(|_| usage_hint.to_owned())?;
    let time = SystemTime::now().checked_sub(span).ok_or(usage_hint)?;
    Ok(time.into())
}

/// Prints events until the node ends the stream. The timeout applies only to opening the stream.
pub(in crate::cli) async fn watch(mut args: Watch) -> Result<(), Failure> {
    let options = args.connection.options();
    // The node is given either as a positional argument or with `--node`.
    let client = match args.positional.or_flag(args.id) {
        None => Client::connect_any(&options).await?,
        node => Client::connect_to("watch", node, &options).await?,
    };
    // Events identify groups only by id, so names are resolved first.
    for group in &mut args.groups {
        *group = client.group_id(group).await?.into();
    }
    // `Client::answer` waits for the response, at most until the timeout.
    let mut events = client
        .answer("watch", client.node().watch(Request::new(WatchRequest {})))
        .await?;
    while let Some(event) = events
        .message()
        .await
        .map_err(|status| client.failure("watch", status))?
    {
        if !args.matches_filters(&event) {
            continue;
        }
        let line = coloured_line(&event, None);
        print_data("watch", args.connection.json, &event, &line)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use multiraft_proto::node::event::Event as Kind;
    use multiraft_proto::node::{ConnectionFailedEvent, LeaderUpdatedEvent, LogCompactedEvent};

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        watch: Watch,
    }

    fn watch(line: &str) -> Result<Watch, clap::Error> {
        let words = std::iter::once("watch").chain(line.split_whitespace());
        CommandLine::try_parse_from(words).map(|line| line.watch)
    }

    fn event(seconds: i64, kind: Kind) -> Event {
        Event {
            timestamp: Some(Timestamp { seconds, nanos: 5 }),
            event: Some(kind),
        }
    }

    #[test]
    fn events_are_filtered_by_group_kind_and_time() {
        let leader = |group_id| {
            Kind::LeaderUpdated(LeaderUpdatedEvent {
                group_id,
                ..LeaderUpdatedEvent::default()
            })
        };
        let events = [
            event(10, leader(1)),
            event(20, leader(7)),
            event(
                30,
                Kind::LogCompacted(LogCompactedEvent {
                    group_id: 7,
                    index: 3,
                }),
            ),
            event(40, Kind::ConnectionFailed(ConnectionFailedEvent::default())),
        ];
        for (line, expected) in [
            ("", &[0, 1, 2, 3][..]),
            ("--group 7", &[1, 2]),
            ("--group 1,7 --kind leaderupdated", &[0, 1]),
            ("--group 1 --kind ConnectionFailed,LogCompacted", &[3]),
            ("--since 1970-01-01T00:00:30.000000005Z", &[2, 3]),
            ("--since 1970-01-01T00:00:30.000000006Z", &[3]),
            ("--since 10m", &[]),
            ("--kind log_compacted,connection_failed", &[2, 3]),
            ("--kind logdb_compacted", &[]),
        ] {
            let args = watch(line).expect("it is well-formed");
            let wanted = (0..4).filter(|&at| args.matches_filters(&events[at]));
            assert_eq!(wanted.collect::<Vec<_>>(), expected, "{line}");
        }
    }

    #[test]
    fn each_event_of_the_api_can_be_named_by_its_field() {
        let pool = multiraft_proto::descriptor_pool();
        let event = pool.get_message_by_name("atomix.multiraft.v1.Event");
        let event = event.expect("the pool holds all messages");
        for field in event.fields().filter(|field| field.name() != "timestamp") {
            let name = field.name();
            assert!(watch(&format!("--kind {name}")).is_ok(), "{name}");
        }
        for (kind, field) in KINDS.into_iter().zip(FIELD_NAMES) {
            assert_eq!(kind.to_ascii_lowercase(), field.replace('_', ""));
        }
    }

    #[test]
    fn an_invalid_filter_is_rejected_with_a_hint_at_valid_values() {
        for (line, needle) in [
            ("--kind Leader", "LogDBCompacted"),
            ("--group 0", "ids go from 1"),
            ("--since yesterday", "2026-01-31T08:00:00Z"),
        ] {
            let Err(error) = watch(line) else {
                panic!("{line}")
            };
            assert!(error.to_string().contains(needle), "{line}: {error}");
        }
    }
}
