//! `group recover-quorum` and `cluster recover`: each prints a plan, or executes one that is confirmed.

use clap::{Args, value_parser};
use multiraft_proto::admin::GroupStatus;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::groups::{Plan, Recovery};
use multiraft_server_client::text::members_text;
use serde_json::json;

use super::output::{print_answer, print_line};
use super::record_text::print_changed;
use super::status_table::role_text;
use super::{ConnectionArgs, Failure, RecoverArgs};

/// The arguments of `multiraft cluster recover`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "This subcommand is the last resort when a majority of the directory's voters is permanently lost. The \
    endpoint founds the directory anew from the copies on the other nodes. All nodes that are not in --lost must respond. Groups \
    keep serving meanwhile.\n\n\
    Without --confirm, the subcommand changes nothing. It prints the plan and a confirmation code.\n\n\
    Example:\n  \
    multiraft cluster recover --lost 1,2 --endpoint c:8080\n  \
    multiraft cluster recover --lost 1,2 --endpoint c:8080 --confirm 1f0c52aa"
)]
pub(crate) struct RecoverClusterArgs {
    /// The ids of the lost nodes, separated by commas.
    ///
    /// These nodes are retired, and cannot return.
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
    lost: Vec<u32>,
    /// The confirmation code that was printed with the plan.
    #[arg(long, value_name = "CODE")]
    confirm: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn recover_quorum(args: RecoverArgs) -> Result<(), Failure> {
    let survivors = args.survivors.iter().copied().collect();
    let recovery = Recovery::prepare(&args.group, &survivors, &args.connection.options()).await?;
    let plan = &recovery.plan;
    let Some(confirm) = &args.confirm else {
        return print_line(&plan_text(plan));
    };
    let answer = recovery.execute(confirm).await?;
    let text = format!(
        "node {} leads group {} in term {}; its members are {}\nDestroy the data of the nodes that \
         were lost before any of them is started again: {}\nRecover their other groups first. With a directory, keep the \
         data instead: an upgraded node that returns deletes only this group's replica",
        plan.survivors[plan.best].0,
        args.group,
        answer.term,
        members_text(&answer.members),
        list(&plan.lost),
    );
    print_answer("recover-quorum", args.connection.json, &answer, &text)
}

fn plan_text(plan: &Plan) -> String {
    let replica = |(node, replica): &(u32, GroupStatus)| {
        format!(
            "  node {node}, {}: log up to entry {} of term {}, committed up to {}\n",
            role_text(replica),
            replica.last_index,
            replica.last_term,
            replica.commit_index
        )
    };
    let survivors: String = plan.survivors.iter().map(replica).collect();
    let (node, best) = &plan.survivors[plan.best];
    format!(
        "Plan for group {}, nothing is changed yet.\n{survivors}\
         Node {node} goes on with its log up to entry {} and leads; the other survivors follow it.\n\
         Removed from the group: {}.\n\
         ! WRITES THAT ONLY THE REMOVED NODES HAD ARE LOST, EVEN IF THEY WERE ACKNOWLEDGED.\n\
         ! A REMOVED NODE THAT STARTS AGAIN WITH ITS OLD DATA CAN FORM A SECOND GROUP: destroy its data.\n\
         To do it, repeat the command with --confirm {}",
        plan.group,
        best.last_index,
        list(&plan.lost),
        plan.code(),
    )
}

fn list(nodes: &[u32]) -> String {
    if nodes.is_empty() {
        return "nobody".to_owned();
    }
    let nodes: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
    nodes.join(", ")
}

pub(super) async fn recover_cluster(args: RecoverClusterArgs) -> Result<(), Failure> {
    let (what, json) = ("cluster recover", args.connection.json);
    let directory = Directory::connect(what, &args.connection.options()).await?;
    let plan = directory.plan_recovery(&args.lost.iter().copied().collect())?;
    if let Some(confirm) = &args.confirm {
        let changed = directory.recover(&plan, confirm).await?;
        let text = format!("the directory runs again; retired: {}", list(&plan.lost));
        return print_changed(what, json, &changed, &text);
    }
    if json {
        return print_line(
            &json!({"survivors": plan.survivors, "lostNodes": plan.lost, "code": plan.code})
                .to_string(),
        );
    }
    print_line(&format!(
        "Plan for the directory, nothing is changed yet.\n\
         The node at {} founds it anew, from the newest copy of its records.\n\
         These must respond: {}.\n\
         Retired for good: {}.\n\
         ! CHANGES OF RECORDS THAT ONLY THE RETIRED NODES HAD ARE LOST. The data of groups is not touched.\n\
         ! RETIRED NODES THAT START AGAIN RUN THE OLD DIRECTORY UNTIL THEY REACH A SURVIVOR: destroy their data.\n\
         To do it, repeat the command with --confirm {}",
        directory.client().endpoint(),
        list(&plan.survivors),
        list(&plan.lost),
        plan.code
    ))
}
