//! Runs `log repair`, which lets a stopped node with a damaged log start again.
//!
//! The command *quarantines* the replicas that may have lost data: it marks them as lost, so that they wait for a leader's snapshot.
//! The node then starts with its other replicas intact. Without `--quarantine`, the command only reports the damage.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use multiraft_engine::description::Description;
use multiraft_engine::types::GroupId;
use multiraft_logdb::{RepairPlan, plan_repair, repair};
use prost_types::Timestamp;
use serde::Serialize;

use crate::cli::{Failure, Quarantine, RepairArgs, print_message};
use crate::log_files::{log_dir, print_json, problem_text};

/// The name of the operation in error messages.
const WHAT: &str = "log repair";

/// The damage that was found, and the repair that was made. This is also the JSON output.
#[derive(Serialize)]
struct Outcome {
    #[serde(flatten)]
    plan: RepairPlan,
    /// The directory with the copies of the damaged segments (the files of the log). `None` if nothing was changed.
    copies: Option<PathBuf>,
    /// The quarantined groups whose member list was lost too. The node cannot contact their members, so an operator must add the
    /// node to these groups again.
    #[serde(rename = "strangers")]
    groups_without_members: Vec<u32>,
}

/// Reports the damage, and repairs the log if `--quarantine` is given.
///
/// # Errors
/// The log cannot be read or repaired, or the report cannot be printed.
pub(crate) fn run(args: &RepairArgs) -> Result<(), Failure> {
    let dir = &log_dir(&args.log.dir);
    let outcome = match &args.quarantine {
        None => Outcome {
            plan: plan_repair(dir).map_err(|error| Failure::node(WHAT, error))?,
            copies: None,
            groups_without_members: Vec::new(),
        },
        Some(Quarantine(groups)) => quarantine(dir, groups)?,
    };
    if args.log.json {
        print_json(&outcome)
    } else {
        print_message(&report_text(dir, &outcome))
    }
}

/// Repairs the log in `dir`, and quarantines this node's replicas of `groups`.
fn quarantine(dir: &Path, groups: &BTreeSet<u32>) -> Result<Outcome, Failure> {
    let copies = new_copies_dir(dir)?;
    let groups_without_members = RefCell::new(Vec::new());
    // A description is the metadata that the log stores for a replica. `Description::lost` marks the replica as quarantined, and
    // keeps the membership of its last readable description.
    let quarantined_description = |group: GroupId, last_description: Option<&[u8]>| {
        let description = Description::lost(last_description);
        if description.membership.members.is_empty() {
            groups_without_members.borrow_mut().push(group.0);
        }
        description.encode()
    };
    let group_ids = groups.iter().map(|&group| GroupId(group)).collect();
    let plan = repair(dir, &copies, &group_ids, &quarantined_description);
    let plan = plan.map_err(|error| Failure::node(WHAT, error))?;
    let was_repaired = !plan.problems.is_empty();
    Ok(Outcome {
        plan,
        copies: was_repaired.then_some(copies),
        groups_without_members: groups_without_members.into_inner(),
    })
}

/// Returns a new path beside the log, for the copies of the damaged segment files.
fn new_copies_dir(dir: &Path) -> Result<PathBuf, Failure> {
    let log = dir
        .canonicalize()
        .map_err(|source| Failure::file(dir, source))?;
    let now = Timestamp::from(SystemTime::now()).to_string();
    let name = format!("quarantine-{}", now.replace(':', ""));
    Ok(log.parent().unwrap_or(&log).join(name))
}

fn report_text(dir: &Path, outcome: &Outcome) -> String {
    let Outcome {
        plan,
        copies,
        groups_without_members,
    } = outcome;
    if plan.problems.is_empty() {
        return "nothing to repair: the log has no damage that would stop a start".to_owned();
    }
    let mut lines: Vec<String> = plan.problems.iter().map(problem_text).collect();
    // `hurt` lists the groups that may have lost data, and `whole` lists the intact ones.
    lines.push(match plan.hurt.as_slice() {
        [] => "no group has lost anything".to_owned(),
        affected => format!("may have lost something: {}", groups(affected)),
    });
    lines.push(format!("whole: {}", groups(&plan.whole)));
    // Copies exist only after a repair, so this branch reports a completed repair.
    if let Some(copies) = copies {
        let files: Vec<_> = plan.segments.iter().map(|s| s.file_name()).collect();
        let copies = copies.display();
        lines.push(format!("copied to {copies}: {}", files.join(", ")));
        lines.push(
            "repaired: start the node. The groups that were given up show as joining until their other \
             members, who must be a majority without this node, have taken it out and in again"
                .to_owned(),
        );
        for group in groups_without_members {
            lines.push(format!(
                "group {group}: no member is known here; when the node runs: \
                 multiraft group add {group} --new THIS-NODE --endpoint A-MEMBER"
            ));
        }
        return lines.join("\n");
    }
    // No repair was made, so the remaining lines explain how to start one.
    // The damage may have destroyed all records of some group, which then appears in neither list.
    if plan.may_hide_groups {
        lines.push(
            "what is damaged may have been all that this log had of some group: if `multiraft group status` of \
             other nodes shows groups of this node that are not listed here, name them too"
                .to_owned(),
        );
    }
    let group_ids = match plan.hurt.as_slice() {
        [] => "none".to_owned(),
        affected => join_ids(affected, ","),
    };
    lines.push(format!(
        "nothing was changed; to start without what may be lost:\n  multiraft log repair {} --quarantine {group_ids}",
        dir.display()
    ));
    lines.join("\n")
}

fn groups(ids: &[u32]) -> String {
    match ids {
        [] => "no group".to_owned(),
        [id] => format!("group {id}"),
        ids => format!("{} groups: {}", ids.len(), join_ids(ids, ", ")),
    }
}

fn join_ids(ids: &[u32], separator: &str) -> String {
    let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
    ids.join(separator)
}
