//! Keeps the top-level subcommands of the first release working, as hidden aliases with that release's flags and output.
//!
//! Each alias runs the subcommand that replaced it: `multiraft put` runs `multiraft kv put`, for example. This file converts the
//! arguments, and restores the old output where the two differ.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand, value_parser};
use comfy_table::{Cell, ColumnConstraint, Row, Table};
use indicatif::HumanBytes;
use multiraft_proto::admin::{Backup, ImportResponse, StatusResponse};
use multiraft_proto::etcdserverpb::RangeRequest;
use multiraft_proto::node::{BootstrapResponse, GroupConfig, MemberConfig};
use multiraft_server_client::address::parse_member;
use multiraft_server_client::groups::bootstrap_each;
use multiraft_server_client::{Client, GroupRef};
use multiraft_server_service::config::DEFAULT_GROUP;

use super::group::backup_commands::{self, BumpArgs, hex};
use super::group::{maintenance_commands, member_commands, recover};
use super::kv::kv_commands;
use super::node::node_args::Decommission;
use super::node::node_commands;
use super::node::watch::{self, Watch};
use super::output::print_response;
use super::status_table::{node_rows, replica_rows};
use super::table::constrain;
use super::{
    AddArgs, ConnectionArgs, DelArgs, DrainArgs, ExportArgs, Failure, GetArgs, ImportArgs,
    JoinArgs, KeyArgs, LeaveArgs, MemberArgs, NodeArgs, PutArgs, RecoverArgs, ReplicaArgs,
    RoleName, SourceArgs, TransferArgs, escape, json_line, print_line, printable, status_commands,
};
use crate::key_client::may_name_group;

/// The aliases. [`with_aliases`](super::tree::with_aliases) hides them.
#[derive(Debug, Subcommand)]
pub(crate) enum Alias {
    /// Replaced by `group create`.
    Bootstrap(Members),
    /// Replaced by `group join`.
    Join(Members),
    /// Replaced by `group leave`.
    Leave(Group),
    /// Replaced by `group transfer`.
    Transfer {
        /// The id of the new leader.
        #[arg(long, value_name = "NODE", value_parser = value_parser!(u32).range(1..))]
        to: u32,
        #[command(flatten)]
        group: Group,
    },
    /// Replaced by `group add`.
    Add {
        /// The API address of the node to add.
        #[arg(long, value_name = "HOST:PORT")]
        new: String,
        /// The role of the new member.
        #[arg(long, value_enum, default_value_t = RoleName::Member)]
        role: RoleName,
        /// The Raft address of the new member, if it is not the one that the node reports.
        #[arg(long, value_name = "HOST:PORT")]
        raft_address: Option<String>,
        #[command(flatten)]
        group: Group,
    },
    /// Replaced by `group promote`.
    Promote(Member),
    /// Replaced by `group demote`.
    Demote(Member),
    /// Replaced by `group remove`.
    Remove(Member),
    /// Replaced by `group snapshot`.
    Snapshot(Group),
    /// Replaced by `group compact-log`.
    Compact(Group),
    /// Replaced by `node drain`.
    Drain(ConnectionArgs),
    /// Replaced by `node decommission`.
    Decommission(Decommission),
    /// Replaced by `group recover-quorum`.
    RecoverQuorum(RecoverArgs),
    /// Replaced by `group export`.
    Export(BackupFile),
    /// Replaced by `group import`.
    Import(BackupFile),
    /// Replaced by `node watch`.
    Watch(Watch),
    /// Replaced by `node status` and `group status`.
    Status {
        /// The id of a group to show.
        ///
        /// The flag can be repeated. The default is all groups.
        #[arg(long = "group", value_name = "GROUP")]
        groups: Vec<u32>,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Replaced by `kv put`.
    Put(PutArgs),
    /// Replaced by `kv get`.
    Get {
        /// The key.
        key: OsString,
        #[command(flatten)]
        keys: KeyArgs,
    },
    /// Replaced by `kv del`.
    Del(DelArgs),
    /// Replaced by `kv get`.
    ///
    /// Without END or --prefix, it lists all keys from KEY on.
    Range(GetArgs),
}

#[derive(Debug, Args)]
pub(crate) struct Group {
    /// The id of the group.
    #[arg(long = "group", value_name = "GROUP", value_parser = value_parser!(u32).range(1..))]
    id: u32,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Members {
    /// A member: its node id, Raft address and role.
    ///
    /// Repeat the flag for each member.
    #[arg(long = "member", value_name = "ID=HOST:PORT[:ROLE]", required = true, value_parser = parse_member)]
    members: Vec<MemberConfig>,
    #[command(flatten)]
    group: Group,
}

#[derive(Debug, Args)]
pub(crate) struct Member {
    /// The node id of the member.
    #[arg(long, value_name = "NODE", value_parser = value_parser!(u32).range(1..))]
    node: u32,
    #[command(flatten)]
    group: Group,
}

#[derive(Debug, Args)]
pub(crate) struct BackupFile {
    /// The backup file.
    file: PathBuf,
    #[command(flatten)]
    group: Group,
}

impl Alias {
    pub(super) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Bootstrap(args) => bootstrap(args).await,
            Self::Join(Members { members, group }) => {
                let (group, node) = (group.id, first_reachable(group.connection).await?);
                member_commands::join(JoinArgs {
                    group,
                    members,
                    node,
                })
                .await
            }
            Self::Leave(group) => {
                let ReplicaArgs { group, node } = replica(group).await?;
                member_commands::leave(LeaveArgs {
                    group,
                    delete_group: true,
                    node,
                })
                .await
            }
            Self::Transfer { to, group } => {
                let (group, connection) = group.split();
                maintenance_commands::transfer(TransferArgs {
                    group,
                    to,
                    connection,
                })
                .await
            }
            Self::Add {
                new,
                role,
                raft_address,
                group,
            } => {
                let (group, connection) = group.split();
                member_commands::add(AddArgs {
                    group,
                    new,
                    role,
                    raft_address,
                    connection,
                })
                .await
            }
            Self::Promote(args) => member_commands::promote(member(args)).await,
            Self::Demote(args) => member_commands::demote(member(args)).await,
            Self::Remove(args) => member_commands::remove(member(args)).await,
            Self::Snapshot(group) => maintenance_commands::snapshot(replica(group).await?).await,
            Self::Compact(group) => maintenance_commands::compact_log(replica(group).await?).await,
            Self::Drain(connection) => {
                let node = first_reachable(connection).await?;
                node_commands::drain(DrainArgs { node }).await
            }
            Self::Decommission(args) => node_commands::decommission(args).await,
            Self::RecoverQuorum(args) => recover::recover_quorum(args).await,
            Self::Export(args) => export(args).await,
            Self::Import(args) => import(args).await,
            Self::Watch(args) => watch::watch(args).await,
            Self::Status { groups, connection } => {
                let groups: Vec<GroupRef> = groups.into_iter().map(GroupRef::from).collect();
                status_commands::show_adjusted(
                    &connection,
                    &groups,
                    clear_later_fields,
                    first_release_tables,
                )
                .await
            }
            Self::Put(mut args) => {
                default_to_group_1(&mut args.keys);
                kv_commands::put(args).await
            }
            Self::Get { key, keys } => get(key, keys).await,
            Self::Del(mut args) => {
                default_to_group_1(&mut args.keys);
                kv_commands::del(args).await
            }
            Self::Range(args) => range(args).await,
        }
    }
}

impl Group {
    fn split(self) -> (GroupRef, ConnectionArgs) {
        (self.id.into(), self.connection)
    }
}

/// Converts the arguments into those of `group promote`, `demote` and `remove`.
fn member(Member { node, group }: Member) -> MemberArgs {
    let (group, connection) = group.split();
    MemberArgs {
        group,
        node,
        connection,
    }
}

/// Converts the arguments into those of a subcommand for one replica, which is on the first reachable endpoint.
async fn replica(group: Group) -> Result<ReplicaArgs, Failure> {
    let (group, connection) = group.split();
    let node = first_reachable(connection).await?;
    Ok(ReplicaArgs { group, node })
}

/// Selects the first reachable endpoint as the target node. The first release did this, because it had no `--node`.
async fn first_reachable(mut connection: ConnectionArgs) -> Result<NodeArgs, Failure> {
    if connection.endpoint.len() > 1 {
        let client = Client::connect_any(&connection.options()).await?;
        connection.endpoint = vec![client.endpoint().to_owned()];
    }
    Ok(NodeArgs {
        id: None,
        connection,
    })
}

/// Selects group 1 if `--group` is absent, as the first release did regardless of the node's default group.
///
/// The group stays unspecified if the endpoint's host name (such as `orders.localhost`) or a client certificate may select a group,
/// because group 1 could then be the wrong one.
fn default_to_group_1(keys: &mut KeyArgs) {
    let ConnectionArgs { endpoint, cert, .. } = &keys.connection;
    let may_select_group =
        cert.is_some() || endpoint.iter().any(|endpoint| may_name_group(endpoint));
    if keys.group.is_unspecified() && !may_select_group {
        keys.group = DEFAULT_GROUP.into();
    }
}

/// Starts a new group with its initial members on each endpoint, and prints one result for each.
async fn bootstrap(Members { members, group }: Members) -> Result<(), Failure> {
    let (group_id, connection) = (group.id, group.connection);
    let on_started = |endpoint: &str| {
        let text = format!("group {group_id} runs at {endpoint}");
        print_response("bootstrap", connection.json, &BootstrapResponse {}, &text)
    };
    bootstrap_each(
        &GroupConfig { group_id, members },
        &connection.options(),
        on_started,
    )
    .await
}

/// Exports a group. The file is an etcd snapshot, because the first release's format cannot hold leases and users.
async fn export(BackupFile { file, group }: BackupFile) -> Result<(), Failure> {
    let (group, connection) = group.split();
    let args = ExportArgs {
        group,
        file,
        force: true,
        connection,
    };
    // The first release printed no revision, and JSON omits a field that is 0.
    let backup = Backup {
        revision: 0,
        ..backup_commands::export_file(&args).await?
    };
    let (file, size, hash) = (
        args.file.display(),
        HumanBytes(backup.bytes),
        hex(&backup.sha256),
    );
    let text = format!(
        "wrote group {} to {file}: {size}, sha256 {hash}",
        args.group
    );
    print_response("export", args.connection.json, &backup, &text)
}

/// Imports a group from a file. The flags that later releases added keep their defaults.
async fn import(BackupFile { file, group }: BackupFile) -> Result<(), Failure> {
    let (group, connection) = group.split();
    let source = SourceArgs {
        from: Vec::new(),
        from_cacert: None,
        from_cert: None,
        from_key: None,
        from_user: None,
    };
    let args = ImportArgs {
        group,
        file: Some(file),
        source,
        follow: false,
        connection,
    };
    backup_commands::import(args, BumpArgs::default(), print_old_import_result).await
}

/// Prints the result of `import` as the first release did. Its JSON has only the log index and the hash.
fn print_old_import_result(
    args: &ImportArgs,
    text: &str,
    response: &ImportResponse,
) -> Result<(), Failure> {
    let sha256 = response.backup.clone().unwrap_or_default().sha256;
    if !args.connection.json {
        return print_line(&format!("{text}, sha256 {}", hex(&sha256)));
    }
    let hash_only = Backup {
        sha256,
        ..Backup::default()
    };
    let json = json_line("import", &hash_only)?;
    // The first release printed `index` as the first field of the object.
    print_line(&json.replacen('{', &format!(r#"{{"index":"{}","#, response.index), 1))
}

/// Clears the status fields that later releases added, so that a healthy node's status prints as in the first release.
fn clear_later_fields(mut status: StatusResponse) -> StatusResponse {
    status.peer_protocol.clear();
    status.command_format = 0;
    for group in &mut status.groups {
        group.name.clear();
        group.command_format = 0;
        (group.size_bytes, group.quota_bytes) = (None, None);
        group.port = 0;
        group.port_address.clear();
        group.port_failure.clear();
    }
    if let Some(log) = &mut status.log {
        (log.durable_entries, log.fsyncs) = (None, None);
    }
    for peer in &mut status.peers {
        peer.api_address.clear();
    }
    status
}

/// Renders the tables of nodes and replicas without the columns of later releases. The column "log size" gets its former title,
/// "size".
fn first_release_tables(nodes: &[StatusResponse]) -> String {
    let render_old_columns = |mut table: Table| {
        let cells = table.header().into_iter().flat_map(Row::cell_iter);
        let titles: Vec<String> = cells.map(Cell::content).collect();
        for (column, title) in titles.iter().enumerate() {
            if ["state", "name", "size", "quota"].contains(&title.as_str()) {
                constrain(&mut table, column, ColumnConstraint::Hidden);
            }
        }
        table.set_header(titles.iter().map(|title| title.replace("log size", "size")));
        table.to_string()
    };
    [node_rows(nodes), replica_rows(nodes)]
        .map(render_old_columns)
        .join("\n")
}

/// Prints the value of one key. Unlike `kv get`, it escapes the value and appends a newline even if the output is a pipe.
async fn get(key: OsString, mut keys: KeyArgs) -> Result<(), Failure> {
    default_to_group_1(&mut keys);
    let key = kv_commands::bytes_of(key);
    let request = RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    };
    let response = kv_commands::read("get", &keys, request).await?;
    if keys.connection.json {
        print_line(&json_line("get", &response)?)?;
    }
    match response.kvs.first() {
        Some(_) if keys.connection.json => Ok(()),
        Some(kv) => print_line(&printable(&kv.value)),
        None => Err(Failure::NoSuchKey {
            key: escape(&key),
            group: keys.group,
        }),
    }
}

/// Lists a range of keys. Without an end, the range has all keys from the first one on, whereas `kv get` would read a single key.
async fn range(mut args: GetArgs) -> Result<(), Failure> {
    default_to_group_1(&mut args.keys);
    args.end.get_or_insert_with(|| "\0".into()); // in etcd's API, this end means no upper bound
    let response =
        kv_commands::read("range", &args.keys, kv_commands::range_request(&args)).await?;
    kv_commands::print_range(&args, &response)
}
