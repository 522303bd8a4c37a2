//! `backup keygen`, `verify`, `export` and `forget`. They need no running node.

use std::collections::BTreeSet;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, ValueHint};
use futures_util::{StreamExt, stream};
use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;
use multiraft_server_backup::procedures::source::{
    Fallback, Source, TOGETHER, blocking, with_progress,
};
use multiraft_server_backup::restore::{Extent, Verdict};
use multiraft_server_backup::tenants::{is_backed_up, is_live};
use multiraft_server_backup::{Error, keys};
use multiraft_server_client::GroupRef;
use multiraft_server_client::text::groups;
use multiraft_server_service::config::values::parse_group;
use serde_json::json;

use super::args::{BucketArgs, PointArgs};
use super::{point_json, print_either};
use crate::cli::export_file::Destination;
use crate::cli::record_text::group_title;
use crate::cli::{Failure, print_line, print_note};

pub(super) fn keygen(file: &Path) -> Result<(), Failure> {
    let (id, earlier) =
        keys::generate(file).map_err(|error| Failure::node("backup keygen", error))?;
    let advice = match earlier {
        0 => "Nothing can be restored without this file: keep a copy outside the cluster.",
        _ => {
            "The first key still encrypts. Restart all nodes with this file, move its last line to the top, and restart them again."
        }
    };
    print_line(&format!(
        "added key {id:016x} to {}\n{advice}",
        file.display()
    ))
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// The names or ids of groups; the default is all live groups.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    groups: Vec<GroupRef>,
    /// Check every object, also of deleted and replaced groups, and not only those of the newest point.
    #[arg(long)]
    all: bool,
    /// Output as JSON, one object for each group.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

async fn groups_to_verify(source: &Source, args: &VerifyArgs) -> Result<Vec<GroupRecord>, Failure> {
    let stored = source.work(|tenants| tenants.archive.groups()).await?;
    let is_wanted = |group: &&GroupRecord| {
        (is_live(group) && is_backed_up(group))
            || (args.all && stored.binary_search(&group.group_id).is_ok())
    };
    if args.groups.is_empty() {
        return Ok(source.tenants.groups().filter(is_wanted).cloned().collect());
    }
    let mut wanted = Vec::new();
    for group in &args.groups {
        let (newest, earlier) = source
            .lineage(group)?
            .split_last()
            .expect("a lineage has a group");
        wanted.extend(earlier.iter().filter(is_wanted).chain([newest]).cloned());
    }
    Ok(wanted)
}

fn key_names(ids: &BTreeSet<u64>) -> Vec<String> {
    ids.iter().map(|id| format!("{id:016x}")).collect()
}

pub(super) async fn verify(args: VerifyArgs) -> Result<(), Failure> {
    let source = &Source::open(
        "backup verify",
        args.bucket.location()?,
        Fallback::TheOnlyOne,
    )
    .await?;
    let extent = if args.all {
        Extent::All
    } else {
        Extent::Newest
    };
    let wanted = groups_to_verify(source, &args).await?;
    let count = groups(wanted.len());
    let mut total = with_progress(
        print_note,
        || "reading the records".to_owned(),
        verify_records(source, &args),
    )
    .await?;
    total
        .errors
        .iter()
        .for_each(|error| print_note(&format!("records: {error}")));
    let verdicts = stream::iter(wanted).map(|group| async move {
        let (id, read) = (group.group_id, Arc::clone(&source.read));
        (
            group,
            source
                .work(move |tenants| tenants.archive.verify(id, extent, &read))
                .await,
        )
    });
    let mut verdicts = verdicts.buffered(TOGETHER);
    while let Some((group, verdict)) = source.reading(verdicts.next()).await {
        let mut verdict = verdict?;
        // A group can be deleted before its first base, and retention erases it later.
        verdict.errors.retain(|error| {
            is_live(&group) || !args.groups.is_empty() || !matches!(error, Error::NoBase { .. })
        });
        let errors: Vec<String> = verdict.errors.iter().map(ToString::to_string).collect();
        let json = json!({
            "groupId": group.group_id, "name": group.name, "objects": verdict.objects, "keyIds": key_names(&verdict.key_ids),
            "errors": errors,
        });
        let outcome = if errors.is_empty() {
            verdict.newest.map_or("no backup".to_owned(), |newest| {
                format!("intact up to {newest}")
            })
        } else {
            errors.join("\n  ")
        };
        print_either(
            args.json,
            &json,
            &format!("{}: {outcome}", group_title(&group)),
        )?;
        total.objects += verdict.objects;
        total.key_ids.extend(verdict.key_ids);
        total.errors.extend(verdict.errors);
    }
    if !args.json {
        print_line(&format!(
            "{count}; objects: {}; keys in use: {}",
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

async fn verify_records(source: &Source, args: &VerifyArgs) -> Result<Verdict, Failure> {
    let count = if args.all && args.groups.is_empty() {
        usize::MAX
    } else {
        1
    };
    let copies = stream::iter(
        source
            .tenants
            .copies
            .iter()
            .rev()
            .take(count)
            .copied()
            .collect::<Vec<_>>(),
    );
    let mut reads = copies
        .map(|copy| source.work(move |tenants| Ok(tenants.archive.read_through(&copy))))
        .buffered(TOGETHER);
    let mut verdict = Verdict::default();
    while let Some(read) = reads.next().await {
        match read? {
            // Retention has taken it since the listing, and nothing builds on a copy.
            Err(Error::Missing { .. }) => {}
            read => verdict.note(read),
        }
    }
    Ok(verdict)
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

pub(super) async fn export(args: ExportPointArgs) -> Result<(), Failure> {
    let destination = Destination {
        path: &args.file,
        may_exist: args.force,
    };
    destination.check_absent()?;
    let source = Source::open(
        "backup export",
        args.bucket.location()?,
        Fallback::TheOnlyOne,
    )
    .await?;
    let mut choice = source
        .choose(source.lineage(&args.group)?, args.point.point())
        .await?;
    let snapshot = source.reading(source.fetch(&mut choice)).await?;
    let (file, partial) = destination.begin()?;
    let (file, name) = (file.into_std().await, args.file.display().to_string());
    let writing = blocking(source.what, move || {
        let written = snapshot
            .write_to(&mut BufWriter::with_capacity(1 << 20, &file))
            .and_then(|()| file.sync_all());
        written.map_err(|error| format!("{name}: {error}"))
    });
    with_progress(
        print_note,
        || format!("writing {}", args.file.display()),
        writing,
    )
    .await?;
    destination.finish(partial).await?;
    print_either(
        args.json,
        &point_json(&choice),
        &format!("wrote {}: {}", args.file.display(), choice.text()),
    )
}

#[derive(Debug, Args)]
pub(crate) struct ForgetArgs {
    /// The group's name or id, which stands for all groups that its tenant has had.
    #[arg(value_parser = parse_group)]
    group: GroupRef,
    /// The name or id again, to confirm the loss of all its backups.
    #[arg(long, value_name = "GROUP", value_parser = parse_group)]
    confirm: Option<GroupRef>,
    #[command(flatten)]
    bucket: BucketArgs,
}

pub(super) async fn forget(
    ForgetArgs {
        group,
        confirm,
        bucket,
    }: ForgetArgs,
) -> Result<(), Failure> {
    if confirm.as_ref() != Some(&group) {
        return Err(Failure::Usage {
            message: format!(
                "this erases all backups of group {group}: say so with --confirm {group}"
            ),
        });
    }
    let source = Source::open("backup forget", bucket.location()?, Fallback::TheOnlyOne).await?;
    let lineage = source.lineage(&group)?;
    // The leader of a group that is not purged would upload it again.
    if let Some(kept) = lineage
        .iter()
        .rfind(|record| record.state() != State::Purged)
    {
        let (title, id) = (group_title(kept), kept.group_id);
        return Err(source.refusal(format!(
            "the bucket does not show {title} as purged: `multiraft group delete {id} --now` purges it, and `multiraft backup now` \
             records that"
        )).into());
    }
    let ids: Vec<u32> = lineage.iter().map(|record| record.group_id).collect();
    let erasing = source.work(move |tenants| ids.iter().map(|id| tenants.archive.erase(*id)).sum());
    let count: usize = with_progress(print_note, || "erasing".to_owned(), erasing).await?;
    print_line(&format!(
        "erased the backups of group {group}; objects: {count}"
    ))
}
