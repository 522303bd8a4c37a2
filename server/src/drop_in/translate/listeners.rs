//! Translates the client, metrics and peer URLs of `multiraft etcd` into listeners. The scheme of each URL decides whether it uses TLS.

use multiraft_engine::traits::PeerAddress;
use multiraft_server_service::config::spelling::parse_switch;
use multiraft_server_service::config::{EtcdMember, Listen, PeerIdentity};
use multiraft_transport::credentials::Credentials;
use multiraft_transport::{
    Authentication, CertificateFiles, HostCheck, PeerCheck, PemFile, socket,
};

use super::{Setup, urls_or_localhost};
use crate::drop_in::auto_tls::SelfSigned;
use crate::drop_in::flags::Flags;
use crate::drop_in::url::{Url, listeners};

const CLIENT_PORT: u16 = 2379;

/// The names of the TLS flags for clients or for peers. Each name includes its two dashes, as messages show it.
#[derive(Clone, Copy)]
struct TlsFlags {
    certificate: &'static str,
    key: &'static str,
    authority: &'static str,
    crl: &'static str,
    client_auth: &'static str,
    auto_tls: &'static str,
}

const CLIENT_TLS: TlsFlags = TlsFlags {
    certificate: "--cert-file",
    key: "--key-file",
    authority: "--trusted-ca-file",
    crl: "--client-crl-file",
    client_auth: "--client-cert-auth",
    auto_tls: "--auto-tls",
};
const PEER_TLS: TlsFlags = TlsFlags {
    certificate: "--peer-cert-file",
    key: "--peer-key-file",
    authority: "--peer-trusted-ca-file",
    crl: "--peer-crl-file",
    client_auth: "--peer-client-cert-auth",
    auto_tls: "--peer-auto-tls",
};

impl Setup {
    /// Sets the listeners for clients and metrics, the advertised address, and their certificates.
    pub(super) fn set_client_listeners(
        &mut self,
        flags: &Flags,
        member: &mut EtcdMember,
    ) -> Result<(), String> {
        let listen_urls = urls_or_localhost(flags, "listen-client-urls", CLIENT_PORT)?;
        let advertised =
            Some(Url::all_of(flags, "advertise-client-urls")?).filter(|urls| !urls.is_empty());
        let advertised = advertised.unwrap_or_else(|| listen_urls.clone());
        let http_urls = Url::all_of(flags, "listen-client-http-urls")?;
        member.client_urls = advertised.iter().map(Url::to_string).collect();
        member.metrics = listeners(&Url::all_of(flags, "listen-metrics-urls")?);
        member.listeners = listeners(&listen_urls);
        member.http_only = listeners(&http_urls);
        member
            .http_only
            .retain(|listener| !member.listeners.contains(listener));
        // The first listener becomes the node's API address. TCP sorts before Unix sockets, and TLS before plaintext.
        member
            .listeners
            .sort_by_key(|listener| (is_unix(listener), !listener.has_tls));
        member.listeners.extend(member.http_only.clone());
        member.trusts_common_names = flags.switch("client-cert-auth")?;
        match flags.read("enable-grpc-gateway", parse_switch) {
            Ok(is_on) => member.lacks_gateway = is_on == Some(false),
            Err(error) => self.warnings.push(format!("{error}; the gateway stays on")),
        }

        let first_listener = member.listeners[0].clone();
        // The node advertises a TCP address, preferably one with the same scheme as its first listener.
        let api_url = advertised
            .iter()
            .filter(|url| !url.is_unix())
            .min_by_key(|url| url.has_tls != first_listener.has_tls);
        let api_url = api_url.cloned().unwrap_or_else(|| Url::local(CLIENT_PORT));
        self.config.api_advertise =
            (api_url.port != 0).then_some((api_url.host, Some(api_url.port)));
        (self.config.api_host, self.config.api_port) = (first_listener.host, first_listener.port);

        let tls_listeners: Vec<_> = member
            .listeners
            .iter()
            .chain(&member.metrics)
            .filter(|listener| listener.has_tls)
            .collect();
        if tls_listeners.is_empty() {
            return self.warn_of_unused_tls_flags(flags, CLIENT_TLS);
        }
        // If only additional Unix sockets need TLS, missing certificates disable those sockets instead of preventing the start.
        let is_tls_optional = !first_listener.has_tls && tls_listeners.into_iter().all(is_unix);
        match self.certificates(
            flags,
            CLIENT_TLS,
            &[advertised, listen_urls, http_urls].concat(),
        ) {
            Err(error) if is_tls_optional => {
                self.warnings
                    .push(format!("the unixs URLs are left out: {error}"));
                member.listeners.retain(|listener| !listener.has_tls);
                member.metrics.retain(|listener| !listener.has_tls);
            }
            files => self.config.tls = Some(files?),
        }
        Ok(())
    }

    /// Sets the listeners for peers, the Raft address that this member announces to them, and the peer certificates.
    pub(super) fn set_peer_listeners(
        &mut self,
        flags: &Flags,
        listen_urls: &[Url],
        member: &mut EtcdMember,
    ) -> Result<(), String> {
        let raft_url = self.cluster.raft_url();
        // `raft_port` is not used, because `peer_ports` lists the listeners for peers.
        (self.config.raft_port, self.config.raft_advertise) =
            (0, Some((raft_url.host.clone(), Some(raft_url.port))));
        let urls = [
            std::slice::from_ref(raft_url),
            &self.cluster.advertised,
            listen_urls,
        ]
        .concat();
        member.peer_urls = self.cluster.advertised.iter().map(Url::to_string).collect();
        let to_address_and_tls =
            |Listen {
                 host,
                 port,
                 has_tls,
             }| (PeerAddress { host, port }, has_tls);
        member.peer_ports.listeners = listeners(listen_urls)
            .into_iter()
            .map(to_address_and_tls)
            .collect();
        // The listener that best matches the Raft address comes first. Only a failure to bind the first one is fatal.
        let mismatch_rank = |(address, has_tls): &(PeerAddress, bool)| {
            (
                address.port != raft_url.port,
                *has_tls != raft_url.has_tls,
                address.host != raft_url.host,
            )
        };
        member.peer_ports.listeners.sort_by_key(mismatch_rank);
        // The Raft membership stores one address for each member. The aliases list all of its peer addresses.
        member.peer_ports.aliases = self.cluster.aliases();

        let certificates = self.peer_certificates(flags, &urls);
        // If only additional listeners need TLS, missing certificates disable those listeners instead of preventing the start.
        let first_is_plaintext = member
            .peer_ports
            .listeners
            .first()
            .is_some_and(|(_, has_tls)| !has_tls);
        if let Err(error) = &certificates
            && member.peer_ports.has_tls()
            && first_is_plaintext
        {
            self.warnings.push(format!(
                "the further https peer URLs are not served: {error}"
            ));
            member.peer_ports.listeners.retain(|(_, has_tls)| !has_tls);
        }
        if !member.peer_ports.has_tls() {
            self.warn_of_unused_tls_flags(flags, PEER_TLS)?;
            // No listener uses TLS, so the certificates only serve to dial peers with https URLs. Missing or unusable ones are
            // skipped, and do not prevent the start.
            let is_usable = |(files, check): (CertificateFiles, PeerCheck)| {
                // Only a self-signed certificate has `PeerCheck::Nothing`. Its files may not exist yet, so they are not tested.
                check == PeerCheck::Nothing
                    || Credentials::open_with(
                        &Authentication::Certificates(files),
                        check,
                        0, // the cluster id: a placeholder, because this call only tests the files
                        self.config.node,
                    )
                    .is_ok()
            };
            if !certificates.clone().is_ok_and(is_usable) {
                return Ok(());
            }
        }
        let (files, check) = certificates?;
        (self.config.peers, member.peer_check) = (PeerIdentity::Certificates(files), check);
        Ok(())
    }

    /// Returns the peer certificate files, and the checks that the certificate of a connecting peer must pass.
    fn peer_certificates(
        &mut self,
        flags: &Flags,
        urls: &[Url],
    ) -> Result<(CertificateFiles, PeerCheck), String> {
        let files = self.certificates(flags, PEER_TLS, urls)?;
        let mut check = HostCheck::default();
        check.skips_address = flags.switch("peer-skip-client-san-verification")?;
        check.common_names = flags.list("peer-cert-allowed-cn");
        check.hosts = flags.list("peer-cert-allowed-hostname");
        // These flags name a separate certificate for outgoing connections.
        let dialling_flags = ["--peer-client-cert-file", "--peer-client-key-file"];
        let [certificate, key] = dialling_flags.map(|name| pem_file(flags, name));
        check.dialling = (certificate.is_some() || key.is_some()).then(|| {
            let listening_files = files.clone();
            Box::new(CertificateFiles {
                certificate: certificate.unwrap_or(listening_files.certificate),
                key: key.unwrap_or(listening_files.key),
                ..listening_files
            })
        });
        let check = match files.authority {
            Some(_) => PeerCheck::Host(check),
            // A self-signed certificate has no CA to check against. It is allowed only if no flag restricts the peers' names.
            None if files.certificate.name == "--peer-auto-tls" && !check.filters() => PeerCheck::Nothing,
            None => return Err("peers with certificates need --peer-trusted-ca-file; the system's authorities are not used".to_owned()),
        };
        Ok((files, check))
    }

    /// Adds a warning if a certificate or client authentication is configured. The caller has found that no listener uses TLS.
    fn warn_of_unused_tls_flags(
        &mut self,
        flags: &Flags,
        TlsFlags {
            certificate,
            client_auth,
            ..
        }: TlsFlags,
    ) -> Result<(), String> {
        if flags.switch(without_dashes(client_auth))?
            || flags.text(without_dashes(certificate)).is_some()
        {
            self.warnings.push(format!(
                "{certificate} and {client_auth} have no effect on http URLs: the port has no TLS"
            ));
        }
        Ok(())
    }

    /// Returns the certificate files for clients or for peers. A self-signed certificate is issued for the hosts in `urls`.
    fn certificates(
        &mut self,
        flags: &Flags,
        names: TlsFlags,
        urls: &[Url],
    ) -> Result<CertificateFiles, String> {
        let TlsFlags {
            certificate,
            key,
            authority,
            crl,
            client_auth,
            auto_tls,
        } = names;
        let file = |name| pem_file(flags, name);
        let requires_client_auth = flags.switch(without_dashes(client_auth))?;
        if file(authority).is_none() && (requires_client_auth || file(crl).is_some()) {
            return Err(format!("{client_auth} and {crl} need {authority}"));
        }
        let (certificate, key) = match (file(certificate), file(key)) {
            (Some(certificate), Some(key)) => (certificate, key),
            (None, None) if flags.switch(without_dashes(auto_tls))? => {
                let hosts = urls
                    .iter()
                    .map(|url| socket::certified_name(&url.host).to_owned())
                    .collect();
                let years = flags
                    .number("self-signed-cert-validity", u16::MAX)?
                    .unwrap_or(1);
                let self_signed =
                    SelfSigned::new(auto_tls, &self.data_dir.fixtures(), hosts, years);
                let files = self_signed.files.clone();
                self.self_signed.push(self_signed);
                (files.certificate, files.key)
            }
            _ => {
                return Err(format!(
                    "an https URL needs {certificate} and {key}, or {auto_tls}"
                ));
            }
        };
        Ok(CertificateFiles {
            certificate,
            key,
            authority: file(authority),
            crl: file(crl),
        })
    }
}

/// Removes the leading `--`, which gives the name under which `Flags` stores a value.
fn without_dashes(flag: &str) -> &str {
    &flag[2..]
}

fn pem_file(flags: &Flags, name: &'static str) -> Option<PemFile> {
    let path = flags.text(without_dashes(name))?.into();
    Some(PemFile { name, path })
}

fn is_unix(listener: &Listen) -> bool {
    socket::unix_path(&listener.host).is_some()
}
