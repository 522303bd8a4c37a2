//! The flags of `group import --from`. They say how to connect to the live etcd whose data is imported.

use std::path::PathBuf;

use clap::Args;
use multiraft_server_client::Error;
use multiraft_server_client::import::Source;

use crate::cli::parsers::parse_user;

/// How to reach a live etcd.
#[derive(Debug, Clone, Args)]
pub(crate) struct SourceArgs {
    /// The client URLs of a live etcd to import instead of a file, separated by commas.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub from: Vec<String>,
    /// The CA that verifies the etcd's certificate (PEM).
    ///
    /// It replaces the CAs that this host trusts.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub from_cacert: Option<PathBuf>,
    /// The client certificate to present to the etcd (PEM).
    #[arg(long, value_name = "FILE", requires = "from_key")]
    pub from_cert: Option<PathBuf>,
    /// The private key for --from-cert (PEM).
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    pub from_key: Option<PathBuf>,
    /// The user and password, if the etcd has authentication enabled.
    ///
    /// The user must be `root`, or have permission to read all keys.
    #[arg(
        long,
        value_name = "NAME:PASSWORD",
        requires = "from",
        env = "MULTIRAFT_FROM_USER",
        hide_env_values = true,
        value_parser = parse_user
    )]
    pub from_user: Option<(String, String)>,
}

impl SourceArgs {
    pub(super) fn source(&self) -> Result<Source, Error> {
        let identity = self.from_cert.as_deref().zip(self.from_key.as_deref());
        let cacert = self.from_cacert.as_deref();
        Source::new(&self.from, cacert, identity, self.from_user.clone())
    }
}
