//! The flags with which subcommands connect to running nodes.
//!
//! The directory is the cluster's metadata group. A node is enrolled if the directory has a record for it. An enrolled node can
//! forward calls to the other nodes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use multiraft_server_client::{Client, Error, Options};
use multiraft_server_service::config::values::parse_duration;

use super::failure::report_warning;

/// The heading of the connection flags in the help.
const CONNECTION: &str = "Connection";

/// The connection and output flags of client subcommands.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionArgs {
    /// The API addresses of nodes, separated by commas.
    ///
    /// `group create`, `group import`, `group list`, `group recover-quorum`, `group rename`, `group status`, `node status`, `node
    /// decommission` and `cluster version` use all endpoints. Subcommands that act on a single node need --node to choose among
    /// several. Other subcommands use the first endpoint that can serve them. In a cluster with a directory, one endpoint reaches
    /// all groups and nodes.
    #[arg(
        long,
        env = "MULTIRAFT_ENDPOINT",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:8080",
        help_heading = CONNECTION
    )]
    pub endpoint: Vec<String>,
    /// The timeout for a connection and for a response, as in 500ms, 5s or 2m.
    ///
    /// The default is 5s. Subcommands that change a group or drain a node wait 70s for the response, because the
    /// node can work on it for up to a minute.
    #[arg(
        long,
        env = "MULTIRAFT_TIMEOUT",
        value_name = "TIME",
        value_parser = parse_duration,
        help_heading = CONNECTION
    )]
    pub timeout: Option<Duration>,
    /// The CA that verifies the nodes' certificates (PEM).
    ///
    /// With this flag, endpoints use HTTPS.
    #[arg(long, env = "MULTIRAFT_CACERT", value_name = "FILE",
        help_heading = CONNECTION)]
    pub cacert: Option<PathBuf>,
    /// The client certificate to present to the nodes (PEM).
    #[arg(
        long,
        env = "MULTIRAFT_CERT",
        value_name = "FILE",
        requires = "cert_key",
        help_heading = CONNECTION
    )]
    pub cert: Option<PathBuf>,
    /// The private key for --cert.
    #[arg(
        long = "key",
        env = "MULTIRAFT_KEY",
        value_name = "FILE",
        requires = "cert",
        help_heading = CONNECTION
    )]
    pub cert_key: Option<PathBuf>,
    /// A bearer token from the nodes' --token-file, instead of a certificate.
    ///
    /// The token is sent only to the nodes in --endpoint. Prefer the environment variable, because other users of
    /// this host can see flags.
    #[arg(
        long,
        env = "MULTIRAFT_TOKEN",
        value_name = "TOKEN",
        hide_env_values = true,
        help_heading = CONNECTION
    )]
    pub token: Option<String>,
    /// Output as proto3 JSON, one object per line.
    ///
    /// Keys and values are in base64.
    #[arg(long)]
    pub json: bool,
}

impl ConnectionArgs {
    /// Converts the flags into options for the client library. The library's warnings go to standard error.
    pub(crate) fn options(&self) -> Options {
        let mut options = Options::default();
        options.endpoints.clone_from(&self.endpoint);
        options.timeout = self.timeout;
        options.cacert.clone_from(&self.cacert);
        options.identity = self.cert.clone().zip(self.cert_key.clone());
        options.token.clone_from(&self.token);
        options.on_warning = Some(Arc::new(report_warning));
        options
    }
}

/// The flags that select the target of a subcommand that acts on a single node.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArgs {
    /// The id of the target node.
    ///
    /// The flag is required if --endpoint lists several nodes. Each endpoint is then asked for its id. An enrolled
    /// endpoint also reaches the other nodes of its cluster.
    #[arg(long = "node", value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub id: Option<u32>,
    /// How to reach the node.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

impl NodeArgs {
    /// Connects to the selected node. `what` names the operation in error messages.
    pub(super) async fn connect(&self, what: &'static str) -> Result<Client, Error> {
        Client::connect_to(what, self.id, &self.connection.options()).await
    }
}
