//! Runs `backup keygen`, `verify`, `export` and `forget`. These subcommands need no running node.
//!
//! The backup bucket holds the groups' data, and the *records*, which are the cluster's metadata about its nodes and groups.

use std::collections::BTreeSet;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use clap::{Args, ValueHint};
use futures_util::StreamExt;
use multiraft_server_backup::keys;
use multiraft_server_backup::procedures::forget;
use multiraft_server_backup::procedures::source::{Fallback, Source, blocking, with_progress};
use multiraft_server_backup::procedures::verify::{Request, Verification};
use multiraft_server_backup::restore::Extent;
use multiraft_server_backup::tenants::is_live;
use multiraft_server_client::GroupRef;
use multiraft_server_client::text::groups;
use multiraft_server_service::config::values::{parse_duration, parse_group};
use serde_json::json;

use super::args::{BucketArgs, PointArgs};
use super::{point_json, print_json_or_text};
use crate::certs::ignore::ignore_secret;
use crate::cli::export_file::{Destination, partial_file};
use crate::cli::record_text::group_title;
use crate::cli::{Failure, print_message, print_note};

/// Runs `backup keygen`, which appends a new encryption key to the key file.
pub(super) fn keygen(file: &Path) -> Result<(), Failure> {
    let (id, earlier_key_count) =
        keys::generate(file).map_err(|error| Failure::node("backup keygen", error))?;
    // `ignore_secret` adds the key file to `.gitignore`.
    ignore_secret(file);
    let advice = match earlier_key_count {
        0 => "Nothing can be restored without this file: keep a copy outside the cluster.",
        _ => {
            "The first key still encrypts. Restart all nodes with this file, move its last line to the top, and restart them again."
        }
    };
    print_message(&format!(
        "added key {id:016x} to {}\n{advice}",
        file.display()
    ))
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// The names or ids of groups; the default is all live groups.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    groups: Vec<GroupRef>,
    /// Check every object, including those of deleted and replaced groups, instead of only the newest state.
    #[arg(long)]
    all: bool,
    /// Fail if the backup of a live group, or of the directory's records, may be more than this time behind.
    ///
    /// The backup of an idle group is confirmed as current every ten backup intervals, which is 200 s by default. Choose a longer
    /// time.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_age: Option<Duration>,
    /// Output as JSON, one object for each group.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

fn key_names(ids: &BTreeSet<u64>) -> Vec<String> {
    ids.iter().map(|id| format!("{id:016x}")).collect()
}

/// Runs `backup verify`, which checks the records and then each selected group. Fails at the end if any check has failed.
pub(super) async fn verify(args: VerifyArgs) -> Result<(), Failure> {
    let location = args.bucket.location()?;
    // `Fallback::TheOnlyOne`: if `--directory` selects no cluster, the bucket must hold the backups of exactly one.
    let source = &Source::open("backup verify", location, Fallback::TheOnlyOne).await?;
    let request = Request {
        groups: args.groups,
        extent: if args.all {
            Extent::All
        } else {
            Extent::Newest
        },
        max_age: args.max_age,
    };
    let verification = Verification::prepare(source, request).await?;
    let group_count_text = groups(verification.wanted.len());
    let progress_line = || "reading the records".to_owned();
    // `total` starts as the result for the metadata records. The result of each group is added below.
    let mut total = with_progress(print_note, progress_line, verification.records()).await?;
    for error in &total.errors {
        print_note(&format!("records: {error}"));
    }
    let mut verdicts = pin!(verification.groups());
    // `reading` waits for the next group's result (its verdict), and meanwhile prints the number of bytes read.
    while let Some(verdict) = source.reading(verdicts.next()).await {
        let (group, verdict) = verdict?;
        let errors: Vec<String> = verdict.errors.iter().map(ToString::to_string).collect();
        // `complete` is the time up to which the bucket has all changes of the group. It matters only for a live (not deleted) group.
        let complete_until = verdict.complete.filter(|_| is_live(group));
        // Each node periodically uploads a backup heartbeat, which advances `complete_until` even for its idle groups. The group's
        // backup has therefore stopped if the next heartbeat after `complete_until` is overdue.
        let heartbeats = &source.tenants.heartbeats;
        let has_stopped =
            complete_until.is_some_and(|it| heartbeats.is_overdue(it, verification.began));
        let json = json!({
            "groupId": group.group_id, "name": group.name, "objects": verdict.objects, "keyIds": key_names(&verdict.key_ids),
            "errors": errors, "revision": verdict.newest.map(|it| it.revision), "hasStopped": has_stopped,
            "time": verdict.newest.map(|it| it.time.to_string()), "completeUntil": complete_until.map(|it| it.to_string()),
        });
        let outcome = match (verdict.newest, complete_until) {
            _ if !errors.is_empty() => errors.join("\n  "),
            (None, _) => "no backup".to_owned(),
            (Some(newest), None) => format!("intact up to {newest}"),
            (Some(newest), Some(time)) if has_stopped => {
                format!("intact up to {newest}, but its backup has stopped after {time}")
            }
            (Some(newest), Some(time)) => format!("intact up to {newest}, complete until {time}"),
        };
        let text = format!("{}: {outcome}", group_title(group));
        print_json_or_text(args.json, &json, &text)?;
        total.objects += verdict.objects;
        total.key_ids.extend(verdict.key_ids);
        total.errors.extend(verdict.errors);
    }
    if !args.json {
        print_message(&format!(
            "{group_count_text}; objects: {}; keys in use: {}",
            total.objects,
            key_names(&total.key_ids).join(", ")
        ))?;
    }
    let Some(first) = total.errors.first() else {
        return Ok(());
    };
    let message = format!("failed checks: {}; the first: {first}", total.errors.len());
    Err(source.refusal(message).into())
}

#[derive(Debug, Args)]
pub(crate) struct ExportPointArgs {
    /// The group's name or id.
    #[arg(value_parser = parse_group)]
    group: GroupRef,
    /// The snapshot file, for `etcdutl snapshot restore` or `multiraft group import`.
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    #[command(flatten)]
    point: PointArgs,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
    /// Output as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

/// Runs `backup export`, which writes a group's state at one time or revision as an etcd snapshot file.
pub(super) async fn export(args: ExportPointArgs) -> Result<(), Failure> {
    let destination = Destination {
        path: &args.file,
        may_overwrite: args.force,
    };
    destination.check_may_write()?;
    let location = args.bucket.location()?;
    // `choice` describes the restore point that was selected.
    let (choice, snapshot) = Source::export(location, &args.group, args.point.point()).await?;
    // The snapshot is written to a temporary file, which `finish` moves to the destination.
    let created = partial_file(&args.file);
    let (file, partial) = created.map_err(|source| Failure::file(&args.file, source))?;
    let (file, name) = (file.into_std().await, args.file.display().to_string());
    let writing = blocking("backup export", move || {
        let written = snapshot
            .write_to(&mut BufWriter::with_capacity(1 << 20, &file))
            .and_then(|()| file.sync_all());
        written.map_err(|error| format!("{name}: {error}"))
    });
    let progress_line = || format!("writing {}", args.file.display());
    with_progress(print_note, progress_line, writing).await?;
    destination.finish(partial).await?;
    print_json_or_text(
        args.json,
        &point_json(&choice),
        &format!("wrote {}: {}", args.file.display(), choice.text()),
    )
}

#[derive(Debug, Args)]
pub(crate) struct ForgetArgs {
    /// The group's name or id, which also selects the groups that it has replaced.
    #[arg(value_parser = parse_group)]
    group: GroupRef,
    /// The name or id again, to confirm the loss of all its backups.
    #[arg(long, value_name = "GROUP", value_parser = parse_group)]
    confirm: Option<GroupRef>,
    #[command(flatten)]
    bucket: BucketArgs,
}

/// Runs `backup forget`, which erases all backups of a group, and of the earlier groups that it has replaced through restores.
pub(super) async fn forget(args: ForgetArgs) -> Result<(), Failure> {
    let (group, bucket) = (args.group, args.bucket);
    if args.confirm.as_ref() != Some(&group) {
        return Err(Failure::usage(format!(
            "this erases all backups of group {group}: say so with --confirm {group}"
        )));
    }
    let source = Source::open("backup forget", bucket.location()?, Fallback::TheOnlyOne).await?;
    let object_count = forget::forget(&source, &group).await?;
    print_message(&format!(
        "erased the backups of group {group}; objects: {object_count}"
    ))
}
