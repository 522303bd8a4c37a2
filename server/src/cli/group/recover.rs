//! Runs `group recover-quorum`, which restarts a group from its surviving replicas after it has lost its quorum for good.
//!
//! Without `--confirm` the subcommand only prints a plan. With the plan's confirmation code, it executes that plan.

use multiraft_proto::admin::GroupStatus;
use multiraft_server_client::groups::{Plan, Recovery};
use multiraft_server_client::text::members_text;

use crate::cli::output::{print_message, print_response};
use crate::cli::record_text::nodes_text;
use crate::cli::status_table::role_text;
use crate::cli::{Failure, RecoverArgs};

pub(super) async fn recover_quorum(args: RecoverArgs) -> Result<(), Failure> {
    let survivors = args.survivors.iter().copied().collect();
    let recovery = Recovery::prepare(&args.group, &survivors, &args.connection.options()).await?;
    let plan = &recovery.plan;
    let Some(confirm) = &args.confirm else {
        return print_message(&plan_text(plan));
    };
    let response = recovery.execute(confirm).await?;
    // `plan.best` is the index of the survivor with the most complete log, which becomes the leader.
    let (new_leader, _) = &plan.survivors[plan.best];
    // The message's last line covers a node that was removed as lost, but still runs. Such a node exports its replica's data to the
    // folder `outcasts`, provided that it is "enrolled" (registered in the cluster's metadata group).
    let text = format!(
        "node {new_leader} leads group {} in term {}; its members are {}\nDestroy the data of the nodes that \
         were lost before any of them is started again: {}\nRecover their other groups first\n\
         An enrolled node that still runs keeps its writes for a day, in `outcasts` in its data directory: save those files first",
        args.group,
        response.term,
        members_text(&response.members),
        nodes_text(&plan.lost),
    );
    print_response("recover-quorum", args.connection.json, &response, &text)
}

fn plan_text(plan: &Plan) -> String {
    let survivor_line = |(node, replica): &(u32, GroupStatus)| {
        format!(
            "  node {node}, {}: log up to entry {} of term {}, committed up to {}\n",
            role_text(replica),
            replica.last_index,
            replica.last_term,
            replica.commit_index
        )
    };
    let survivors: String = plan.survivors.iter().map(survivor_line).collect();
    let (new_leader, new_leader_replica) = &plan.survivors[plan.best];
    format!(
        "Plan for group {}, nothing is changed yet.\n{survivors}\
         Node {new_leader} goes on with its log up to entry {} and leads; the other survivors follow it.\n\
         Removed from the group: {}.\n\
         ! WRITES THAT ONLY THE REMOVED NODES HAD ARE LOST, EVEN IF THEY WERE ACKNOWLEDGED.\n\
         ! A REMOVED NODE THAT STARTS AGAIN WITH ITS OLD DATA CAN FORM A SECOND GROUP: destroy its data.\n\
         To do it, repeat the command with --confirm {}",
        plan.group,
        new_leader_replica.last_index,
        nodes_text(&plan.lost),
        plan.code(),
    )
}
