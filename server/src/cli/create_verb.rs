//! `group create`, `rename` and `delete`.

use multiraft_proto::admin::NameGroupResponse;
use multiraft_proto::node::{BootstrapResponse, LeaveResponse};
use multiraft_server_client::text::members_text;
use multiraft_server_client::{GroupRef, groups};

use super::output::{print_answer, print_line};
use super::{CreateArgs, DeleteArgs, Failure, RenameArgs};

pub(super) async fn create(args: CreateArgs) -> Result<(), Failure> {
    let options = args.connection.options();
    let group = groups::create(&args.group, &args.members, &args.nodes, &options).await?;
    let (group_id, nodes) = (group.group_id, members_text(&group.members));
    let text = match &args.group {
        GroupRef::Id(_) => format!("group {group_id} runs on the nodes {nodes}"),
        GroupRef::Name(name) => format!("group {name} (id {group_id}) runs on the nodes {nodes}"),
    };
    print_answer("create", args.connection.json, &BootstrapResponse {}, &text)
}

pub(super) async fn rename(args: RenameArgs) -> Result<(), Failure> {
    let group_id = groups::rename(&args.group, &args.name, &args.connection.options()).await?;
    let text = format!("group {group_id} is called {}", args.name);
    print_answer("rename", args.connection.json, &NameGroupResponse {}, &text)
}

pub(super) async fn delete(args: DeleteArgs) -> Result<(), Failure> {
    if args.confirm.as_ref() != Some(&args.group) {
        return Err(Failure::Usage {
            message: format!(
                "this deletes group {0} and all its data on all nodes: say so with --confirm {0}",
                args.group
            ),
        });
    }
    let on_removed = |node_id| {
        if !args.connection.json {
            // The group is deleted also when nobody reads this.
            print_line(&format!("node {node_id} is out of it")).ok();
        }
    };
    groups::delete(&args.group, &args.connection.options(), on_removed).await?;
    let text = format!("group {} is gone", args.group);
    print_answer("delete", args.connection.json, &LeaveResponse {}, &text)
}
