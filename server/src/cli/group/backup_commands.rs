//! Runs `group export`, which writes a group as an etcd snapshot, and `group import`, which creates a group from etcd's data.
//!
//! An import reads a snapshot file or a running etcd. With `--follow`, it then keeps copying that etcd's changes. The API's message
//! `Backup` describes a snapshot by its revision, size and hash.

mod input;

use std::sync::Arc;

use clap::Args;
use indicatif::HumanBytes;
use multiraft_kv::check::MAX_REQUEST_BYTES;
use multiraft_proto::admin::{Backup, ImportOptions, ImportResponse};
use multiraft_server_client::export::{self, Export, ExportError};
use multiraft_server_client::import::follow::{Follower, Leases, Target};
use multiraft_server_client::import::{Importer, NewGroup, Source};

use crate::cli::export_file::{Destination, partial_file};
use crate::cli::output::{print_note, print_response};
use crate::cli::{ExportArgs, Failure, ImportArgs, escape, print_line};
use crate::stop::StopSignals;

pub(super) async fn export(args: ExportArgs) -> Result<(), Failure> {
    let backup = export_file(&args).await?;
    let text = format!(
        "wrote group {} to {}: {}",
        args.group,
        args.file.display(),
        describe(&backup)
    );
    print_response("export", args.connection.json, &backup, &text)
}

/// Downloads the snapshot into a temporary file, and renames that file when it is complete.
async fn export_file(args: &ExportArgs) -> Result<Backup, Failure> {
    let destination = Destination {
        path: &args.file,
        may_overwrite: args.force,
    };
    destination.check_may_write()?;
    let create = || partial_file(&args.file);
    let export = Export {
        group: &args.group,
        user: args.user.as_ref(),
        allows_stale: args.allow_stale,
    };
    match export::export(&export, &args.connection.options(), create).await {
        Ok((backup, partial)) => destination.finish(partial).await.map(|()| backup),
        Err(ExportError::Call(error)) => Err(error.into()),
        Err(ExportError::File(source)) => Err(Failure::file(&args.file, source)),
    }
}

/// The flags of `group import` that raise the revision.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct BumpArgs {
    /// The amount to add to the snapshot's revision.
    ///
    /// The increase keeps clients from seeing a revision twice. Choose more than the number of writes since the
    /// snapshot. The flag requires --mark-compacted.
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 0,
        conflicts_with = "follow"
    )]
    bump_revision: u64,
    /// Mark the new revision as compacted, so that watching clients read all keys again.
    ///
    /// The flag requires --bump-revision.
    #[arg(long, conflicts_with = "follow")]
    mark_compacted: bool,
}

impl BumpArgs {
    /// Returns the amount to add to the revision. As in `etcdutl`, each of the two flags requires the other.
    pub(super) fn amount(self) -> Result<u64, Failure> {
        let message = match (self.bump_revision, self.mark_compacted) {
            (0, true) => "--mark-compacted needs a --bump-revision above 0",
            (1.., false) => {
                "--bump-revision needs --mark-compacted: without it watchers would miss the restore"
            }
            (amount, _) => return Ok(amount),
        };
        Err(Failure::usage(message))
    }
}

/// Runs `group import`. It creates the group from the snapshot, and adds its other members. With `--follow`, it then copies the etcd's
/// later changes.
pub(super) async fn import(args: ImportArgs) -> Result<(), Failure> {
    let bump_revision = args.bump.amount()?;
    // `NewGroup::run` drives the import through the closures below. It calls `upload_snapshot`, then `on_started`, and then
    // `on_joined` for each further member. With `--follow`, `copy_changes` runs while those members join.
    let new_group = NewGroup::connect(args.group.clone(), args.connection.options()).await?;
    let source = args.source.source()?;
    let upload_snapshot = async |importer: Importer, group_id, mut options: ImportOptions| {
        options.bump_revision = bump_revision;
        upload(&importer, group_id, options, &args, &source).await
    };
    let source_name = match &args.file {
        Some(path) => input::name(path).display().to_string(),
        None => args.source.from.join(","),
    };
    let (group, first_endpoint) = (&args.group, new_group.client.endpoint());
    let message_start =
        format!("group {group} runs at {first_endpoint} with the state of {source_name}");
    let on_started = |response: &ImportResponse| {
        let backup = response.backup.clone().unwrap_or_default();
        let text = format!("{message_start}: {}", describe(&backup));
        print_response("import", args.connection.json, &backup, &text)
    };
    // Output errors are ignored: the import must continue even if standard output is closed.
    let on_joined = |node_id| {
        if !args.connection.json {
            print_line(&format!("node {node_id} is in group {group}")).ok();
        }
    };
    let etcd_user = args.source.from_user.clone();
    let copy_changes = async |target, leases, from_revision| {
        follow(&args, target, source.clone(), leases, from_revision).await
    };
    let follow_step = args.follow.then_some((etcd_user, copy_changes));
    Box::pin(new_group.run(upload_snapshot, on_started, on_joined, follow_step)).await // boxed, because the future is large
}

/// Copies the source etcd's changes until a signal arrives and the group has caught up. A second signal aborts.
///
/// `target` is the new group, and `leases` is the task that keeps its imported leases alive.
async fn follow(
    args: &ImportArgs,
    target: Target,
    source: Source,
    leases: Leases,
    from_revision: i64,
) -> Result<(), Failure> {
    let mut signals = StopSignals::new().map_err(|error| Failure::node("import", error))?;
    let (group, json) = (&args.group, args.connection.json);
    // This `Follower` is an ordinary client that replays the changes, and not a Raft follower.
    let mut follower = Follower::new(target, group.clone(), source, leases).await?;
    if !json {
        // Output errors are ignored: the group needs the changes even if standard output is closed.
        follower.on_progress = |revision, lag| match lag {
            0 => drop(print_line(&format!("revision {revision}, nothing behind"))),
            _ => drop(print_line(&format!("revision {revision}, {lag} behind"))),
        };
    }
    let stop = Arc::clone(&follower.stop);
    let mut following = Box::pin(follower.follow(from_revision));
    let revision = loop {
        tokio::select! {
            () = signals.recv() => stop.notify_one(),
            revision = &mut following => break revision?,
        }
    };
    // The JSON output reuses the message `Backup`, with only its revision set.
    let final_state = Backup {
        revision,
        ..Backup::default()
    };
    let text = format!(
        "the etcd and group {group} agree at revision {revision}: its clients can go to the group now"
    );
    print_response("import", json, &final_state, &text)
}

/// Starts a group on one node, with a snapshot from the file, or from the live etcd if no file is given.
pub(super) async fn upload(
    importer: &Importer,
    group_id: u32,
    options: ImportOptions,
    args: &ImportArgs,
    source: &Source,
) -> Result<ImportResponse, Failure> {
    // The importer calls `send` with the sink for the snapshot's bytes.
    let send = |sink| async move {
        match &args.file {
            Some(path) => input::send(path, sink).await,
            None => Ok(source.send_snapshot(sink).await?),
        }
    };
    let response = importer.import(group_id, options, send).await?;
    if response.lacks_hash {
        print_note(
            "warning: the snapshot has no hash, so damaged values in it are not detected. Only a file from an etcd's data \
             directory lacks one: any other is cut short or padded",
        );
    }
    warn_of_oversized(&response);
    Ok(response)
}

/// Warns if the snapshot has values that exceed the size limit of a request.
fn warn_of_oversized(response: &ImportResponse) {
    let (count, keys) = (response.oversized_count, &response.oversized_keys);
    if count == 0 {
        return;
    }
    let ellipsis = if count > keys.len() as u64 {
        ", ..."
    } else {
        ""
    };
    let keys: Vec<String> = keys.iter().map(|key| escape(key)).collect();
    let text = format!(
        "warning: values above the request limit of {} can be read, but not written again at that size. Keys with such \
         a value ({count}): {}{ellipsis}",
        HumanBytes(MAX_REQUEST_BYTES as u64),
        keys.join(", ")
    );
    print_note(&text);
}

fn describe(backup: &Backup) -> String {
    let hash = bytes::Bytes::copy_from_slice(&backup.sha256);
    let (revision, bytes) = (backup.revision, HumanBytes(backup.bytes));
    format!("revision {revision}, {bytes}, sha256 {hash:x}")
}
