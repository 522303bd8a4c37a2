//! How the verbs reach running nodes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use multiraft_server_client::{Client, Error, Options};
use multiraft_server_service::config::values::parse_duration;

use super::failure::report_warning;

/// How to reach a node, and how to print what it says.
#[derive(Debug, Clone, Args)]
pub struct ConnectionArgs {
    /// The API address of a node. Several may be given, separated by commas: `group create`, `rename` and `list`,
    /// `node decommission` and both `status` talk to each of them, verbs about one node need --node to choose
    /// among them, and all other verbs talk to the first that can serve them.
    #[arg(
        long,
        env = "MULTIRAFT_ENDPOINT",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:8080"
    )]
    pub endpoint: Vec<String>,
    /// How long to wait for a connection and for an answer, as in 500ms, 5s or 2m. The default is 5s;
    /// for the answer of verbs that change a group or drain a node it is 70s, because a node works on
    /// that for up to a minute.
    #[arg(
        long,
        env = "MULTIRAFT_TIMEOUT",
        value_name = "TIME",
        value_parser = parse_duration
    )]
    pub timeout: Option<Duration>,
    /// Believe nodes whose certificate is of this authority (PEM). Endpoints are https:// then.
    #[arg(long, env = "MULTIRAFT_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Show the nodes this certificate (PEM).
    #[arg(
        long,
        env = "MULTIRAFT_CERT",
        value_name = "FILE",
        requires = "cert_key"
    )]
    pub cert: Option<PathBuf>,
    /// The key of --cert.
    #[arg(
        long = "key",
        env = "MULTIRAFT_KEY",
        value_name = "FILE",
        requires = "cert"
    )]
    pub cert_key: Option<PathBuf>,
    /// A token of the nodes' --token-file, in place of a certificate. It is sent only to the nodes of --endpoint.
    /// Other users of this machine can see a flag: prefer the variable.
    #[arg(
        long,
        env = "MULTIRAFT_TOKEN",
        value_name = "TOKEN",
        hide_env_values = true
    )]
    pub token: Option<String>,
    /// Print answers as proto3 JSON, one object on each line (keys and values in base64).
    #[arg(long)]
    pub json: bool,
}

impl ConnectionArgs {
    /// The same for the client library. Its warnings go to standard error.
    pub(super) fn options(&self) -> Options {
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

/// How to reach the one node that a verb is about.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// The id of the node that is meant. Needed if --endpoint names several: each of them is asked who
    /// it is.
    #[arg(long = "node", value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub id: Option<u32>,
    /// How to reach the node.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

impl NodeArgs {
    /// Connects to that node.
    pub(super) async fn connect(&self, what: &'static str) -> Result<Client, Error> {
        Client::connect_to(what, self.id, &self.connection.options()).await
    }
}
