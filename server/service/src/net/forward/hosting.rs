//! The receiving end of a forwarded call.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderValue, Request};
use multiraft_engine::types::GroupId;
use multiraft_server_client::GROUP_METADATA;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tonic::Status;

use super::envelope::{AUTHORITY, CERTIFICATE, DIRECTORY, OWN_PORT};
use super::{DECLINED, Forwarder, LEADERLESS, marked, with_metadata};
use crate::access::Principal;
use crate::access::certificate::ClientCertificate;
use crate::error::BackendError;
use crate::groups::Backend;
use crate::groups::route::{Authority, PortGroup};
use crate::methods::{Kind, Method, is_group_page};

/// How long a verified chain is not verified again, unless the node's authorities or revocation lists change.
const VERIFIED_TIME: Duration = Duration::from_secs(60);
/// The most chains that are remembered.
const MOST_VERIFIED: usize = 16 << 10;

/// The chains of recent forwarded calls. A verification takes several times as long as a call.
#[derive(Default)]
pub(super) struct Verified {
    /// What they were verified with, and since when.
    by: Option<(Arc<dyn ClientCertVerifier>, Instant)>,
    chains: HashMap<Vec<HeaderValue>, ClientCertificate>,
}

impl Verified {
    fn chains(
        &mut self,
        verifier: &Arc<dyn ClientCertVerifier>,
    ) -> &mut HashMap<Vec<HeaderValue>, ClientCertificate> {
        let holds = |(by, since): &(_, Instant)| {
            Arc::ptr_eq(by, verifier) && since.elapsed() < VERIFIED_TIME
        };
        if !self.by.as_ref().is_some_and(holds) || self.chains.len() > MOST_VERIFIED {
            (self.by, self.chains) = (Some((Arc::clone(verifier), Instant::now())), HashMap::new());
        }
        &mut self.chains
    }
}

impl Forwarder {
    /// Identifies the client of a call from a tunnel. Declines a call that this node cannot serve, or would refuse.
    pub fn admit<B>(&self, request: &mut Request<B>, method: Method) -> Result<(), Status> {
        self.check_forwarded(request, method)
            .map_err(|status| marked(status, DECLINED))
    }

    fn check_forwarded<B>(&self, request: &mut Request<B>, method: Method) -> Result<(), Status> {
        // A tunnel opens to any node with the expected id, also to one that was wiped and has groups of its own now.
        let own = || Some(HeaderValue::from(self.agent.cluster().ok()?.directory_id));
        if request
            .headers()
            .get(DIRECTORY)
            .is_some_and(|sent| Some(sent) != own().as_ref())
        {
            return Err(Status::unavailable(
                "this node belongs to another directory, or to none",
            ));
        }
        let is_page = is_group_page(request.uri().path());
        let is_routed = method.is_etcds() || method.role().is_some() || is_page;
        if !(method.is_forwardable() || (is_routed && self.agent.is_enrolled())) {
            return Err(Status::permission_denied("this call cannot be forwarded"));
        }
        let (gate, certificate) = (&self.node.gate, self.certificate(request)?);
        Principal::new(gate.backend().access().cloned(), certificate).identify(request)?;
        let authority = request
            .headers()
            .get(AUTHORITY)
            .and_then(|name| name.to_str().ok());
        if let Some(name) = authority.map(str::to_owned) {
            request.extensions_mut().insert(Authority(name));
        }
        if !method.is_etcds() && !request.headers().contains_key(GROUP_METADATA) {
            return Ok(());
        }
        let group = with_metadata(request, |metadata, known| {
            if is_page {
                gate.meant_by(metadata, known)
            } else {
                gate.group_of(metadata, known)
            }
        })?;
        if request.headers().contains_key(OWN_PORT) {
            request.extensions_mut().insert(PortGroup(group));
        }
        let needs_data = method.is_data() || method.kind == Kind::Auth;
        if !(self.serves(group) || (!needs_data && self.node.events.is_ready(group))) {
            return Err(BackendError::Elsewhere(group).into());
        }
        if !self.reaches_leader(group) && !request.headers().contains_key(LEADERLESS) {
            return Err(marked(BackendError::NoLeader.into(), LEADERLESS));
        }
        Ok(())
    }

    /// The client's certificate, verified as a handshake with this node would.
    fn certificate<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<Option<ClientCertificate>, Status> {
        let sent: Vec<HeaderValue> = request
            .headers()
            .get_all(CERTIFICATE)
            .iter()
            .cloned()
            .collect();
        let certificates = self.node.certificates.as_ref();
        let Some((certificates, verifier)) =
            certificates.and_then(|tls| Some((tls, tls.verifier()?)))
        else {
            return sent.is_empty().then_some(None).ok_or_else(|| {
                Status::unauthenticated(
                    "this node has no authority to verify the client's certificate",
                )
            });
        };
        let known = self.verified.lock().chains(&verifier).get(&sent).cloned();
        if let Some(known) = known.filter(|known| !known.valid_for().is_zero()) {
            return Ok(Some(known));
        }
        let chain = with_metadata(request, |metadata, _| {
            let chain = metadata.get_all_bin(CERTIFICATE).iter();
            let chain = chain.map(|value| value.to_bytes().map(|der| der.to_vec().into()));
            chain.collect::<Result<Vec<CertificateDer>, _>>()
        });
        let chain = chain.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let checked = certificates.verify(&chain);
        checked.map_err(|error| Status::unauthenticated(error.to_string()))?;
        let certificate = chain.first().map(|own| ClientCertificate::read(own));
        if let Some(certificate) = certificate.clone() {
            // Copies: a header would keep the tunnel's whole receive buffer.
            let sent = sent
                .iter()
                .flat_map(|value| HeaderValue::from_bytes(value.as_bytes()));
            self.verified
                .lock()
                .chains(&verifier)
                .insert(sent.collect(), certificate);
        }
        Ok(certificate)
    }

    /// A quiesced replica may still name a leader from which it is cut off.
    fn reaches_leader(&self, group: GroupId) -> bool {
        let events = &self.node.events;
        let is_near =
            |leader| leader == self.node.about.node || events.connected().contains(&leader);
        events.leader(group).is_some_and(is_near)
    }
}
