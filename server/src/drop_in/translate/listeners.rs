//! Translates etcd's client, metrics and peer URLs into listeners. The scheme of each URL decides whether it uses TLS.

use multiraft_engine::traits::PeerAddress;
use multiraft_server_service::config::spelling::parse_switch;
use multiraft_server_service::config::{EtcdMember, Listen, PeerIdentity};
use multiraft_transport::credentials::Credentials;
use multiraft_transport::{
    Authentication, CertificateFiles, HostCheck, PeerCheck, PemFile, socket,
};

use super::{Setup, urls};
use crate::drop_in::auto_tls::SelfSigned;
use crate::drop_in::flags::Flags;
use crate::drop_in::url::{Url, listeners};

const CLIENT_PORT: u16 = 2379;
/// The names of the TLS flags for clients or for peers: certificate, key, CA, CRL, client authentication and self-signing.
type TlsFlags = [&'static str; 6];
const CLIENT_TLS: TlsFlags = [
    "--cert-file",
    "--key-file",
    "--trusted-ca-file",
    "--client-crl-file",
    "--client-cert-auth",
    "--auto-tls",
];
const PEER_TLS: TlsFlags = [
    "--peer-cert-file",
    "--peer-key-file",
    "--peer-trusted-ca-file",
    "--peer-crl-file",
    "--peer-client-cert-auth",
    "--peer-auto-tls",
];

impl Setup {
    pub(super) fn serve_clients(
        &mut self,
        flags: &Flags,
        member: &mut EtcdMember,
    ) -> Result<(), String> {
        let given = urls(flags, "listen-client-urls", CLIENT_PORT)?;
        let advertised =
            Some(Url::all_of(flags, "advertise-client-urls")?).filter(|urls| !urls.is_empty());
        let advertised = advertised.unwrap_or_else(|| given.clone());
        let http_urls = Url::all_of(flags, "listen-client-http-urls")?;
        member.client_urls = advertised.iter().map(Url::to_string).collect();
        member.metrics = listeners(&Url::all_of(flags, "listen-metrics-urls")?);
        member.listeners = listeners(&given);
        member.http_only = listeners(&http_urls);
        member
            .http_only
            .retain(|one| !member.listeners.contains(one));
        member
            .listeners
            .sort_by_key(|one| (is_unix(one), !one.has_tls));
        member.listeners.extend(member.http_only.clone());
        member.trusts_common_names = flags.switch("client-cert-auth")?;
        match flags.read("enable-grpc-gateway", parse_switch) {
            Ok(is_on) => member.lacks_gateway = is_on == Some(false),
            Err(error) => self.warnings.push(format!("{error}; the gateway stays on")),
        }

        let first = member.listeners[0].clone();
        let shown = advertised
            .iter()
            .filter(|url| !url.is_unix())
            .min_by_key(|url| url.has_tls != first.has_tls);
        let shown = shown.cloned().unwrap_or_else(|| Url::local(CLIENT_PORT));
        self.config.api_advertise = (shown.port != 0).then_some((shown.host, Some(shown.port)));
        (self.config.api_host, self.config.api_port) = (first.host, first.port);

        let secure: Vec<_> = member
            .listeners
            .iter()
            .chain(&member.metrics)
            .filter(|one| one.has_tls)
            .collect();
        if secure.is_empty() {
            return self.warn_of_idle_tls(flags, CLIENT_TLS);
        }
        let is_optional = !first.has_tls && secure.into_iter().all(is_unix);
        match self.certificates(flags, CLIENT_TLS, &[advertised, given, http_urls].concat()) {
            Err(error) if is_optional => {
                self.warnings
                    .push(format!("the unixs URLs are left out: {error}"));
                member.listeners.retain(|one| !one.has_tls);
                member.metrics.retain(|one| !one.has_tls);
            }
            files => self.config.tls = Some(files?),
        }
        Ok(())
    }

    pub(super) fn serve_peers(
        &mut self,
        flags: &Flags,
        given: &[Url],
        member: &mut EtcdMember,
    ) -> Result<(), String> {
        let own = self.cluster.announced();
        (self.config.raft_port, self.config.raft_advertise) =
            (0, Some((own.host.clone(), Some(own.port))));
        let urls = [std::slice::from_ref(own), &self.cluster.advertised, given].concat();
        member.peer_urls = self.cluster.advertised.iter().map(Url::to_string).collect();
        let split = |Listen {
                         host,
                         port,
                         has_tls,
                     }| (PeerAddress { host, port }, has_tls);
        member.peer_ports.listeners = listeners(given).into_iter().map(split).collect();
        let is_further = |(at, has_tls): &(PeerAddress, bool)| {
            (
                at.port != own.port,
                *has_tls != own.has_tls,
                at.host != own.host,
            )
        };
        member.peer_ports.listeners.sort_by_key(is_further);
        member.peer_ports.aliases = self.cluster.aliases();

        let tls = self.peer_certificates(flags, &urls);
        if let (Err(error), true, [(_, false), ..]) = (
            &tls,
            member.peer_ports.has_tls(),
            &member.peer_ports.listeners[..],
        ) {
            self.warnings.push(format!(
                "the further https peer URLs are not served: {error}"
            ));
            member.peer_ports.listeners.retain(|(_, has_tls)| !has_tls);
        }
        if !member.peer_ports.has_tls() {
            self.warn_of_idle_tls(flags, PEER_TLS)?;
            // Here the certificates are only used to dial peers with https URLs, so unusable ones do not prevent the start.
            let is_usable = |(files, check): (CertificateFiles, PeerCheck)| {
                check == PeerCheck::Nothing
                    || Credentials::open_with(
                        &Authentication::Certificates(files),
                        check,
                        0,
                        self.config.node,
                    )
                    .is_ok()
            };
            if !tls.clone().is_ok_and(is_usable) {
                return Ok(());
            }
        }
        let (files, check) = tls?;
        (self.config.peers, member.peer_check) = (PeerIdentity::Certificates(files), check);
        Ok(())
    }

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
        let separate = ["--peer-client-cert-file", "--peer-client-key-file"];
        let [certificate, key] = separate.map(|name| pem_file(flags, name));
        check.dialling = (certificate.is_some() || key.is_some()).then(|| {
            let own = files.clone();
            Box::new(CertificateFiles {
                certificate: certificate.unwrap_or(own.certificate),
                key: key.unwrap_or(own.key),
                ..own
            })
        });
        let check = match files.authority {
            Some(_) => PeerCheck::Host(check),
            None if files.certificate.name == "--peer-auto-tls" && !check.filters() => PeerCheck::Nothing,
            None => return Err("peers with certificates need --peer-trusted-ca-file; the system's authorities are not used".to_owned()),
        };
        Ok((files, check))
    }

    fn warn_of_idle_tls(
        &mut self,
        flags: &Flags,
        [certificate, .., demand, _]: TlsFlags,
    ) -> Result<(), String> {
        if flags.switch(&demand[2..])? || flags.text(&certificate[2..]).is_some() {
            self.warnings.push(format!(
                "{certificate} and {demand} have no effect on http URLs: the port has no TLS"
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
        let [certificate, key, authority, crl, demand, auto] = names;
        let file = |name| pem_file(flags, name);
        let demands = flags.switch(&demand[2..])?;
        if file(authority).is_none() && (demands || file(crl).is_some()) {
            return Err(format!("{demand} and {crl} need {authority}"));
        }
        let (certificate, key) = match (file(certificate), file(key)) {
            (Some(certificate), Some(key)) => (certificate, key),
            (None, None) if flags.switch(&auto[2..])? => {
                let hosts = urls
                    .iter()
                    .map(|url| socket::certified_name(&url.host).to_owned())
                    .collect();
                let years = flags
                    .number("self-signed-cert-validity", u16::MAX)?
                    .unwrap_or(1);
                let made = SelfSigned::new(auto, &self.directory.fixtures(), hosts, years);
                let files = made.files.clone();
                self.self_signed.push(made);
                (files.certificate, files.key)
            }
            _ => {
                return Err(format!(
                    "an https URL needs {certificate} and {key}, or {auto}"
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

fn pem_file(flags: &Flags, name: &'static str) -> Option<PemFile> {
    let path = flags.text(&name[2..])?.into();
    Some(PemFile { name, path })
}

fn is_unix(listener: &Listen) -> bool {
    socket::unix_path(&listener.host).is_some()
}
