//! Runs `group credentials`, which issues, rotates and revokes the client certificates of a *tenant*: the clients of one group.
//!
//! Each certificate has a generation number. A rotation starts the next generation, and a revocation invalidates the older ones.
//! The directory (the cluster's metadata group) records the valid generations.
//!
//! A certificate is signed either by the cluster's CA, or by a new CA for that tenant alone (its "own authority").

mod destination;
mod formats;

use std::path::{Path, PathBuf};

use clap::{Args, ValueHint, value_parser};
use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::policy::Retention;
use multiraft_server_client::GroupRef;
use multiraft_server_service::config::values::parse_group;
use serde_json::json;

use self::destination::{IfExists, Staged};
use self::formats::{Bundle, Format};
use crate::certs::credentials::{Request, Signed, Signer};
use crate::certs::tenant::ClusterAuthority;
use crate::cli::output::{print_json_or_text, print_note, print_unwrapped_note};
use crate::cli::parsers::{Address, parse_address, parse_dns_label, parse_file_name};
use crate::cli::record_text::{group_title, print_warnings};
use crate::cli::{ConnectionArgs, Failure};

/// The arguments of `multiraft group credentials`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The certificate is signed on this host. It identifies the tenant, not the group's name, so it survives a \
    rename and gives no access to a later group of that name. It selects its group at any node or load balancer. The \
    cluster needs a directory.\n\n\
    To replace a tenant's credentials, issue the next generation with --rotate and deploy it. Then revoke the former generations \
    with --revoke-older. Both flags together lock out the former credentials at once.\n\n\
    Examples:\n  \
    multiraft group credentials orders --format kubeadm\n  \
    multiraft group credentials orders --format cluster-api --address etcd.example:2379 --out - | kubectl apply -f -\n  \
    multiraft group credentials orders --format kamaji --address etcd.example:2379 --out - | kubectl apply -f -\n  \
    multiraft group credentials orders --format kubeadm --rotate\n  \
    multiraft group credentials orders --revoke-older"
)]
#[allow(clippy::struct_excessive_bools, reason = "they are switches")]
pub(crate) struct CredentialsArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    /// The program that will use the credentials.
    ///
    /// The default is `files`.
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Sign with a new authority for this tenant alone, instead of the CA in --dir.
    ///
    /// Each use issues the next generation, and records its public key in the cluster. The private key is discarded, except by
    /// --format kamaji, which implies this flag. The tenant gets the nodes' CA from --cacert.
    #[arg(long)]
    own_authority: bool,
    /// Issue the next generation of credentials.
    ///
    /// Former generations stay valid. Existing files in --out are replaced.
    #[arg(long)]
    rotate: bool,
    /// Refuse all generations but the newest from now on.
    ///
    /// Without --rotate, --own-authority, --format or --out, the subcommand issues no certificate.
    #[arg(long)]
    revoke_older: bool,
    /// The directory that `certs init` created.
    #[arg(long, value_name = "DIR", default_value = "certs", value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    /// The directory for the new files, or - to print the Kubernetes Secrets.
    ///
    /// The default is credentials/GROUP. With -, the settings that use the Secrets go to standard error.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: Option<PathBuf>,
    /// Permission to replace existing files in --out.
    #[arg(long)]
    force: bool,
    /// The addresses at which the tenant reaches the cluster, separated by commas.
    ///
    /// The default is --endpoint. The formats vcluster and hypershift take one address, such as that of a load balancer.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_address)]
    address: Vec<Address>,
    /// The Kubernetes namespace of the Secrets.
    ///
    /// Without the flag, the Secrets name no namespace, or kamaji-system for that format.
    #[arg(long, value_name = "NAME", value_parser = parse_dns_label)]
    namespace: Option<String>,
    /// The name of the tenant's Kubernetes cluster, which is the prefix of the Secrets' names.
    ///
    /// The default is the group's name.
    #[arg(long, value_name = "NAME", value_parser = parse_dns_label)]
    cluster_name: Option<String>,
    /// The common name of the certificate, which is the etcd user name in the group.
    ///
    /// The default is tenant-ID.
    #[arg(long, value_name = "NAME", value_parser = parse_file_name)]
    common_name: Option<String>,
    /// The validity period of the certificate.
    ///
    /// The default is 365, or 3650 with --own-authority.
    #[arg(long, value_name = "DAYS", value_parser = value_parser!(u16).range(1..))]
    days: Option<u16>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl CredentialsArgs {
    /// Whether a new CA for this tenant alone signs the certificate. Kamaji needs one, because it signs further certificates itself.
    fn has_own_authority(&self) -> bool {
        self.own_authority || self.format == Some(Format::Kamaji)
    }

    /// Returns the CA that signs the new certificate, or `None` if the command only revokes.
    fn signer(&self) -> Result<Option<Signer>, Failure> {
        if self.has_own_authority() {
            let nodes_ca = self.connection.cacert.clone().ok_or_else(|| Failure::Usage {
                message: "a tenant with its own authority gets the nodes' CA from --cacert: give that flag".to_owned(),
            })?;
            // The tenant's own CA is created later. `Signer::Own` only holds the CA with which the tenant verifies the nodes.
            return Ok(Some(Signer::Own(nodes_ca)));
        }
        let only_revokes =
            self.revoke_older && !self.rotate && self.format.is_none() && self.out.is_none();
        if only_revokes {
            return Ok(None);
        }
        let authority = ClusterAuthority::open(&self.dir).inspect_err(|_| {
            print_note("note: --own-authority needs no key of the cluster's CA");
        })?;
        Ok(Some(Signer::Cluster(authority.into())))
    }

    fn is_to_stdout(&self) -> bool {
        self.out.as_deref() == Some(Path::new("-"))
    }

    /// Returns the URLs at which the tenant reaches the cluster. Fails if the flags do not suit the format.
    fn urls(&self) -> Result<Vec<String>, Failure> {
        let format = self.format.unwrap_or_default();
        if self.is_to_stdout() && !format.has_secrets() {
            return Err(Failure::usage(
                "this format consists of files: give --out a directory",
            ));
        }
        if self.address.len() > 1 && format.has_one_address() {
            return Err(Failure::usage(
                "this format takes one --address, such as that of a load balancer",
            ));
        }
        let url = |address: &Address| format!("https://{}", address.host_and_port);
        if !self.address.is_empty() {
            return Ok(self.address.iter().map(url).collect());
        }
        let endpoints = self.connection.endpoint.iter();
        let urls: Result<_, String> = endpoints.map(|it| Ok(url(&parse_address(it)?))).collect();
        urls.map_err(|reason| Failure::usage(format!("--endpoint: {reason}")))
    }
}

/// Issues or revokes credentials as the flags request, and prints the result.
pub(super) async fn credentials(args: CredentialsArgs) -> Result<(), Failure> {
    let urls = args.urls()?;
    let request = Request {
        group: args.group.clone(),
        options: args.connection.options(),
        is_rotating: args.rotate,
        revokes_older: args.revoke_older,
        common_name: args.common_name.clone(),
        days: args.days,
        on_warnings: print_warnings,
    };
    let (mut files, mut messages) = (Vec::new(), Vec::new());
    // `Request::run` signs the certificate, and calls `stage` to prepare the output. It then updates the group's record in the
    // directory, and calls `publish` to deliver the output.
    let stage = |group: &GroupRecord, signed| stage_output(group, signed, urls, &args);
    let publish = |output: Staged, group: &GroupRecord, generation| {
        let (title, report) = (group_title(group), output.report());
        messages.push(format!(
            "{title}: credentials of generation {generation}{report}"
        ));
        // `Failure::loud` reports a closed pipe as a failure, because the credentials were then not delivered.
        files = output.publish().map_err(Failure::loud)?;
        Ok(())
    };
    // `group` is the record from before the change.
    let (group, newest_generation) = request.run(args.signer()?, stage, publish).await?;
    let mut oldest_valid_generation = group
        .policy
        .unwrap_or_default()
        .oldest_credential_generation;
    if args.revoke_older {
        oldest_valid_generation = newest_generation;
        messages.push(match newest_generation {
            0 => format!(
                "{} has only generation 0, which stays valid: --rotate issues the next one",
                group_title(&group)
            ),
            _ => format!(
                "{} refuses credentials before generation {newest_generation}",
                group_title(&group)
            ),
        });
    }
    if args.is_to_stdout() {
        // The Secrets are on standard output, so the messages go to standard error. They include YAML, which must not be wrapped.
        print_unwrapped_note(&messages.join("\n"));
        return Ok(());
    }
    let json = json!({
        "groupId": group.group_id,
        "tenantId": group.tenant_id,
        "generation": newest_generation,
        "oldestGeneration": oldest_valid_generation,
        "files": files,
    });
    print_json_or_text(args.connection.json, &json, &messages.join("\n"))
}

/// Warns about two likely mistakes: nodes that do not check client certificates, and a Kamaji group whose history is never
/// compacted. Kamaji is a Kubernetes operator that hosts Kubernetes control planes.
fn warn_of_settings(group: &GroupRecord, args: &CredentialsArgs) {
    if args.connection.cert.is_none() {
        print_note(
            "warning: this command has no client certificate; the credentials work only at nodes with --trusted-ca-file",
        );
    }
    let retention = group.policy.and_then(|policy| policy.retention);
    let has_retention = matches!(
        retention,
        Some(Retention::RetentionMillis(1..) | Retention::RetentionRevisions(1..))
    );
    if args.format == Some(Format::Kamaji) && !has_retention {
        print_note(&format!(
            "warning: Kamaji turns the API server's compaction off, and {} has no retention: run `multiraft group set {} --retention 5m`",
            group_title(group),
            group.group_id
        ));
    }
}

/// Renders the credentials in the chosen format, and prepares their files or their text for standard output.
fn stage_output(
    group: &GroupRecord,
    signed: Signed,
    urls: Vec<String>,
    args: &CredentialsArgs,
) -> Result<Staged, Failure> {
    if args.has_own_authority() {
        warn_of_settings(group, args);
    }
    let name = Some(group.name.clone())
        .filter(|name| !name.is_empty())
        .unwrap_or(format!("g{}", group.group_id));
    let out = args
        .out
        .clone()
        .unwrap_or_else(|| Path::new("credentials").join(&name));
    let bundle = Bundle {
        nodes_ca: destination::read_certificates(&signed.ca)?,
        client: signed.client,
        own_authority: signed.own.map(|own| own.files),
        urls,
        name: args.cluster_name.clone().unwrap_or(name),
        namespace: args.namespace.clone(),
    };
    let rendered = args.format.unwrap_or_default().render(&bundle, &out);
    if args.is_to_stdout() {
        return Ok(Staged::for_stdout(&rendered, args.connection.json));
    }
    let if_exists = if args.force || args.rotate {
        IfExists::Replace
    } else {
        IfExists::Refuse
    };
    Staged::for_files(rendered, &out, if_exists)
}
