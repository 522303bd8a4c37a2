//! Issues and revokes the credentials of a tenant, for `multiraft group credentials`. The caller parses the command line and prints
//! the results.
//!
//! A tenant is the set of clients of one Raft group. Its credentials have a generation number, which rises with each rotation. The
//! cluster's directory (its metadata group) records the newest generation, and the oldest one that the nodes still accept.
//!
//! ```text
//! check the CA ─▶ sign ─▶ stage the files ─▶ raise the generation ─▶ publish the files ─▶ revoke older generations
//! ```
//! *Staging* prepares the delivery of the files to the tenant, and *publishing* completes it.
//! With this order, no failure leaves a tenant without a valid certificate: the old ones are revoked only after the new one
//! is delivered.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, Policy, TenantAuthority, UpdateGroupRequest};
use multiraft_server_backup::tenants::tenant_of;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::group_title;
use multiraft_server_client::{Client, Error, GroupRef, Options};
use tempfile::{NamedTempFile, TempPath};

use super::AUTHORITY_DAYS;
use super::tenant::{ClusterAuthority, KeyAndCertificate, OwnAuthority};
use crate::cli::Failure;
use crate::key_client::revision_request;

/// The name of the operation in error messages.
const WHAT: &str = "credentials";
/// The default validity period of a certificate that the cluster's CA signs, in days.
const DEFAULT_DAYS: u16 = 365;
/// The generation number that means "no change" in an update of a group's record.
const UNCHANGED: u32 = 0;

/// The certificate authority (CA) that signs a tenant's certificate.
pub(crate) enum Signer {
    /// The cluster's CA for client certificates.
    Cluster(Box<ClusterAuthority>),
    /// A new CA for this tenant alone, its *own* CA. `Request::sign` generates that CA, so the variant does not hold it.
    ///
    /// The path is only passed on to the tenant, as `Signed::ca`. It names the CA certificate with which the tenant verifies the nodes.
    Own(PathBuf),
}

/// A change of a tenant's credentials.
pub(crate) struct Request {
    pub group: GroupRef,
    pub options: Options,
    /// Whether a new generation begins (`--rotate`).
    pub is_rotating: bool,
    /// Whether all generations but the newest are revoked (`--revoke-older`).
    pub revokes_older: bool,
    pub common_name: Option<String>,
    /// The validity period of the certificate, in days.
    pub days: Option<u16>,
    /// The function that reports warnings to the user.
    pub on_warnings: fn(&[String]),
}

/// The result of signing: everything that is delivered to the tenant.
pub(crate) struct Signed {
    /// The tenant's new key and certificate.
    pub client: KeyAndCertificate,
    /// The CA certificate with which the tenant verifies the nodes.
    pub ca: PathBuf,
    /// The tenant's own new CA, if it has one.
    pub own: Option<OwnAuthority>,
}

impl Request {
    /// Performs the change. Returns the group's record from before the change, and the newest generation.
    ///
    /// Without a signer, no certificate is issued. With one, the caller delivers the certificate in two steps:
    /// 1. `stage` runs before the cluster is changed, and does the work that is likely to fail.
    /// 2. `publish` runs after the change. It gets the result of `stage`, the group's record and the certificate's generation.
    pub async fn run<S>(
        &self,
        signer: Option<Signer>,
        stage: impl FnOnce(&GroupRecord, Signed) -> Result<S, Failure>,
        publish: impl FnOnce(S, &GroupRecord, u32) -> Result<(), Failure>,
    ) -> Result<(GroupRecord, u32), Failure> {
        let directory = Directory::connect(WHAT, &self.options).await?;
        let (group, cluster_id) = directory.group(&self.group).await?;
        if matches!(group.state(), State::Deleted | State::Purged) {
            return Err(refused(format!("{} is deleted", group_title(&group))));
        }
        let current_generation = group.policy.unwrap_or_default().credential_generation;
        // A tenant's own new CA always begins a new generation.
        let starts_new_generation = self.is_rotating || matches!(signer, Some(Signer::Own(_)));
        let generation = current_generation.saturating_add(starts_new_generation.into());
        if let Some(signer) = signer {
            if let Signer::Cluster(authority) = &signer {
                authority.check_cluster(cluster_id)?;
            }
            let issued = self.sign(signer, &directory, &group, generation).await?;
            let own_ca_key = issued.own.as_ref().map(OwnAuthority::public_key);
            let staged = stage(&group, issued)?;
            if let Some(public_key) = own_ca_key {
                if self.revokes_older {
                    // A group's record holds a limited number of CAs. The generations before the current one are revoked now, to
                    // free their slots. The current one stays valid until the new certificate is published.
                    self.revoke_before(&directory, &group, current_generation)
                        .await?;
                }
                let authority = TenantAuthority {
                    generation,
                    public_key,
                };
                self.record_authority(&directory, &group, authority).await?;
            } else if self.is_rotating {
                self.raise_generations(&directory, &group, generation, UNCHANGED)
                    .await?;
            }
            publish(staged, &group, generation)?;
        }
        if self.revokes_older {
            self.revoke_before(&directory, &group, generation).await?;
        }
        Ok((group, generation))
    }

    /// Issues the tenant's certificate for this generation.
    async fn sign(
        &self,
        signer: Signer,
        directory: &Directory,
        group: &GroupRecord,
        generation: u32,
    ) -> Result<Signed, Failure> {
        let default_name = format!("tenant-{}", group.tenant_id);
        let name = self.common_name.as_ref().unwrap_or(&default_name);
        // `survey` holds the cluster's state, as the directory reported it when this client connected.
        let cluster = directory.survey.cluster.unwrap_or_default();
        let tenant = tenant_of(group, cluster.directory_id);
        let (client, ca, own) = match signer {
            Signer::Own(ca) => {
                let own = OwnAuthority::generate(tenant, generation)?;
                // By default, the certificate is valid for as long as a CA is.
                let client = own.sign(name, self.days.unwrap_or(AUTHORITY_DAYS))?;
                (client, ca, Some(own))
            }
            Signer::Cluster(authority) => {
                let days = self.days.unwrap_or(DEFAULT_DAYS);
                let sign = |generation| authority.sign(name, tenant, generation, days);
                // The nodes' trust in the CA is tested with a certificate of the current generation, because the directory has not
                // recorded the new generation yet.
                let test_certificate =
                    sign(group.policy.unwrap_or_default().credential_generation)?;
                let endpoint = directory.client().endpoint();
                self.check_trusted(&test_certificate, endpoint, &authority.dir)
                    .await?;
                // The tenant gets the same CA with which this client has verified the nodes.
                let ca = self.options.cacert.clone();
                let ca = ca.unwrap_or_else(|| authority.certificate_file());
                (sign(generation)?, ca, None)
            }
        };
        Ok(Signed { client, ca, own })
    }

    /// Checks that the nodes trust the CA in `dir`, by connecting with a certificate that it has signed.
    ///
    /// Comparing cluster ids is not enough, because two clusters often have the same id.
    async fn check_trusted(
        &self,
        test_certificate: &KeyAndCertificate,
        endpoint: &str,
        dir: &Path,
    ) -> Result<(), Failure> {
        if self.options.cacert.is_none() && !endpoint.starts_with("https://") {
            let text = "the endpoint has no TLS; the credentials work only at nodes with --cert-file and --trusted-ca-file";
            (self.on_warnings)(&[text.to_owned()]);
            return Ok(());
        }
        let temp_dir = std::env::temp_dir();
        let write_temp_file =
            |text| private_file(&temp_dir, text).map_err(|error| Failure::file(&temp_dir, error));
        let (certificate, key) = (
            write_temp_file(&test_certificate.certificate)?,
            write_temp_file(&test_certificate.key)?,
        );
        let mut options = self.options.clone();
        options.identity = Some((certificate.to_path_buf(), key.to_path_buf()));
        options.token = None;
        let test_read = async {
            let client = Client::connect(endpoint, &options).await?;
            let mut range = client.request(revision_request());
            range.get_mut().serializable = true;
            client.answer(WHAT, client.kv().range(range)).await
        };
        match test_read.await {
            // Any response from the node, even an error, proves that the TLS handshake has succeeded. The node has sent the status
            // if it has no source error, because the status of a failed connection has one.
            Err(Error::Status { status, .. }) if std::error::Error::source(&status).is_none() => {
                Ok(())
            }
            Err(failure) => Err(refused(format!(
                "a certificate from {} was not accepted, and nothing was changed: is it the authority of the nodes' --trusted-ca-file? \
                 ({failure})",
                dir.display()
            ))),
            Ok(_) => Ok(()),
        }
    }

    /// Stores the public key of the tenant's own CA in the group's record, so that the nodes trust that CA.
    async fn record_authority(
        &self,
        directory: &Directory,
        group: &GroupRecord,
        authority: TenantAuthority,
    ) -> Result<(), Failure> {
        let request = UpdateGroupRequest {
            group: group.group_id.to_string(),
            authority: Some(authority),
            ..UpdateGroupRequest::default()
        };
        let changed = directory.update_group(request).await?;
        (self.on_warnings)(&changed.warnings);
        Ok(())
    }

    /// Revokes all generations before `generation`, by recording it as both the newest and the oldest accepted one.
    async fn revoke_before(
        &self,
        directory: &Directory,
        group: &GroupRecord,
        generation: u32,
    ) -> Result<(), Failure> {
        self.raise_generations(directory, group, generation, generation)
            .await
    }

    /// Raises the newest generation and the oldest accepted one in the group's record.
    async fn raise_generations(
        &self,
        directory: &Directory,
        group: &GroupRecord,
        newest: u32,
        oldest_accepted: u32,
    ) -> Result<(), Failure> {
        let request = UpdateGroupRequest {
            group: group.group_id.to_string(),
            policy: Some(Policy {
                credential_generation: newest,
                oldest_credential_generation: oldest_accepted,
                ..Policy::default()
            }),
            ..UpdateGroupRequest::default()
        };
        (self.on_warnings)(&directory.update_group(request).await?.warnings);
        Ok(())
    }
}

/// Writes and syncs a temporary file with mode 0600. Dropping the returned path deletes the file.
pub(crate) fn private_file(dir: &Path, text: &str) -> io::Result<TempPath> {
    let mut file = NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file.into_temp_path())
}

pub(crate) fn refused(message: String) -> Failure {
    Failure::Refused {
        what: WHAT,
        message,
    }
}
