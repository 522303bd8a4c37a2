//! Runs `cluster recover`, which rebuilds the directory (the cluster's metadata group) after it has lost its quorum.
//!
//! Without `--confirm` the subcommand only prints a plan. With the plan's confirmation code, it executes that plan.
//!
//! The lost nodes are retired: they are removed from the cluster for good, and their ids are never used again.

use clap::{Args, value_parser};
use multiraft_server_client::cluster::Directory;
use serde_json::json;

use crate::cli::output::print_json_or_text;
use crate::cli::record_text::{nodes_text, print_changed};
use crate::cli::{ConnectionArgs, Failure, consent};

/// The arguments of `multiraft cluster recover`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "This subcommand is the last resort when a majority of the directory's voters is permanently lost. The \
    endpoint rebuilds the directory from the copies on the other nodes. All nodes that are not in --lost must respond. Groups \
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

pub(super) async fn recover_cluster(args: RecoverClusterArgs) -> Result<(), Failure> {
    let (what, json) = ("cluster recover", args.connection.json);
    let directory = Directory::connect(what, &args.connection.options()).await?;
    let plan = directory.plan_recovery(&args.lost.iter().copied().collect())?;
    if let Some(confirm) = &args.confirm {
        let changed = directory.recover(&plan, confirm).await?;
        let text = format!(
            "the directory runs again; retired: {}",
            nodes_text(&plan.lost)
        );
        return print_changed(what, json, &changed, &text);
    }
    // The warning lists the groups that have no quorum without the lost nodes.
    consent::warn(&consent::retirement_risks(&directory, &plan.lost).await?);
    let fields = json!({"survivors": plan.survivors, "lostNodes": plan.lost, "code": plan.code});
    let text = format!(
        "Plan for the directory, nothing is changed yet.\n\
         The node at {} founds it anew, from the newest copy of its records.\n\
         These must respond: {}.\n\
         Retired for good: {}.\n\
         ! CHANGES OF RECORDS THAT ONLY THE RETIRED NODES HAD ARE LOST. The data of groups is not touched.\n\
         ! RETIRED NODES THAT START AGAIN RUN THE OLD DIRECTORY UNTIL THEY REACH A SURVIVOR: destroy their data.\n\
         To do it, repeat the command with --confirm {}",
        directory.client().endpoint(),
        nodes_text(&plan.survivors),
        nodes_text(&plan.lost),
        plan.code
    );
    print_json_or_text(json, &fields, &text)
}
