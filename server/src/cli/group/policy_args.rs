//! The flags for the settings of a group, which `group create` and `group set` share.
//!
//! The API calls these settings the group's *policy*. The *directory*, which is the cluster's metadata group, stores them.

use bytesize::ByteSize;
use clap::Args;
use multiraft_proto::cluster::policy::Retention;
use multiraft_proto::cluster::update_group_request::Setting;
use multiraft_proto::cluster::{Policy, UpdateGroupRequest};
use multiraft_server_client::GroupRef;
use multiraft_server_client::cluster::Directory;

use crate::cli::parsers::parse_voters;
use crate::cli::record_text::parse_millis;
use crate::cli::{ConnectionArgs, Failure, print_note};

/// The value of a flag: either a value for this group alone, or the word `default`, which makes the group use the nodes' setting.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Choice<T> {
    Specific(T),
    Default,
}

/// The value of `--retention`.
#[derive(Debug, Clone, Copy, PartialEq)]
enum RetentionArg {
    Millis(u64),
    Revisions(u64),
    /// A number without a unit. It counts revisions here, although etcd and `serve` read such a number as hours.
    WithoutUnit(u64),
}

impl RetentionArg {
    fn retention(self) -> Retention {
        match self {
            Self::Millis(millis) => Retention::RetentionMillis(millis),
            Self::Revisions(count) | Self::WithoutUnit(count) => {
                Retention::RetentionRevisions(count)
            }
        }
    }
}

/// The settings ("policy") of a group that need a directory, which is the cluster's metadata group.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct PolicyArgs {
    /// The number of voters: 1, 3 or 5.
    #[arg(long, value_name = "COUNT", value_parser = parse_voters)]
    pub voters: Option<u32>,
    /// The storage quota, as in 8GiB.
    ///
    /// 0 means no limit. With `default`, the nodes' --group-quota applies.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_choice(text, parse_quota))]
    quota: Option<Choice<u64>>,
    /// The rate limit at each replica, in request units (about one small put) per second.
    ///
    /// 0 means no limit. With `default`, the nodes' --group-rate applies.
    #[arg(long, value_name = "UNITS", value_parser = |text: &str| parse_choice(text, parse_rate))]
    rate: Option<Choice<u32>>,
    /// The amount of history to keep: a duration, as in 5m, or a number of revisions, as in 1000rev.
    ///
    /// A number without a unit counts revisions, and gets a warning.
    /// 0 keeps all history. With `default`, the nodes' --auto-compaction-retention applies.
    #[arg(long, value_name = "TIME|REVISIONS", value_parser = |text: &str| parse_choice(text, parse_retention))]
    retention: Option<Choice<RetentionArg>>,
    /// A label for operators and their tools.
    ///
    /// Repeat the flag for each label. An empty value removes a label.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
}

impl PolicyArgs {
    /// Whether none of these flags is given.
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn warn_of_missing_unit(&self) {
        if let Some(Choice::Specific(RetentionArg::WithoutUnit(count @ 1..))) = self.retention {
            print_note(&format!(
                "warning: --retention {count} counts revisions, not hours: write {count}rev for revisions, or {count}h for hours"
            ));
        }
    }

    /// Connects to the cluster's directory. `what` names the command in error messages.
    ///
    /// In a cluster without a directory, the result is an error if any of these flags is given, and otherwise `None`.
    pub(super) async fn connect_to_directory(
        &self,
        what: &'static str,
        connection: &ConnectionArgs,
    ) -> Result<Option<Directory>, Failure> {
        let options = connection.options();
        if self.is_empty() {
            return Ok(Directory::find(what, &options).await?);
        }
        Ok(Some(Directory::connect(what, &options).await?))
    }

    /// Builds the update request from the flags. `port` is the group's dedicated client port: `None` leaves it unchanged, and 0
    /// removes it.
    pub(super) fn to_update_request(
        &self,
        group: &GroupRef,
        port: Option<u16>,
    ) -> UpdateGroupRequest {
        let mut unset = Vec::new();
        let port = port.map(|port| {
            if port == 0 {
                Choice::Default
            } else {
                Choice::Specific(port)
            }
        });
        let policy = Policy {
            quota_bytes: value_or_unset(self.quota, Setting::Quota, &mut unset),
            rate: value_or_unset(self.rate, Setting::Rate, &mut unset),
            retention: value_or_unset(self.retention, Setting::Retention, &mut unset)
                .map(RetentionArg::retention),
            port: value_or_unset(port, Setting::Port, &mut unset)
                .unwrap_or_default()
                .into(),
            ..Policy::default()
        };
        UpdateGroupRequest {
            group: group.to_string(),
            policy: Some(policy),
            unset,
            labels: self.labels.iter().cloned().collect(),
            voters: self.voters.unwrap_or_default(),
            ..UpdateGroupRequest::default()
        }
    }
}

/// Returns the flag's value, or `None` if the flag is absent or `default`. For `default`, also adds `setting` to `unset`, which is
/// the request's list of settings to reset.
fn value_or_unset<T>(
    choice: Option<Choice<T>>,
    setting: Setting,
    unset: &mut Vec<i32>,
) -> Option<T> {
    match choice? {
        Choice::Specific(value) => Some(value),
        Choice::Default => {
            unset.push(setting.into());
            None
        }
    }
}

/// Parses the word `default`, or else a specific value with `parse`.
fn parse_choice<T>(text: &str, parse: fn(&str) -> Result<T, String>) -> Result<Choice<T>, String> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("default") {
        return Ok(Choice::Default);
    }
    parse(text).map(Choice::Specific)
}

fn parse_quota(text: &str) -> Result<u64, String> {
    let size = text
        .parse::<ByteSize>()
        .map_err(|_| "write a size, as in 8GiB, or default")?;
    Ok(size.as_u64())
}

fn parse_rate(text: &str) -> Result<u32, String> {
    Ok(text
        .parse()
        .map_err(|_| "write a whole number, as in 500, or default")?)
}

fn parse_retention(text: &str) -> Result<RetentionArg, String> {
    let retention = if let Some(count) = text.to_ascii_lowercase().strip_suffix("rev") {
        count.trim_end().parse().ok().map(RetentionArg::Revisions)
    } else if let Ok(count) = text.parse() {
        Some(RetentionArg::WithoutUnit(count))
    } else {
        parse_millis(text).ok().map(RetentionArg::Millis)
    };
    Ok(retention.ok_or(
        "write a duration, as in 8h, revisions, as in 1000rev, 0 for all history, or default",
    )?)
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let pair = text
        .split_once('=')
        .filter(|(key, _)| !key.trim().is_empty());
    let (key, value) = pair.ok_or("write KEY=VALUE")?;
    Ok((key.trim().to_owned(), value.to_owned()))
}
