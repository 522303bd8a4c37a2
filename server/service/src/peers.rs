//! Serves *inquiries*: requests that other nodes send to the Raft port, with the messages of `inquiry.proto`.
//!
//! Nodes use inquiries to join a cluster and to exchange state. The web console also queries peers with inquiries, because a node has
//! no client certificate for their API ports.
//!
//! The sender's relation to this node decides which console requests are allowed:
//! - A member of a group may ask for that group's watches and leases, for a snapshot, or for a leadership transfer.
//! - A node that shares any group with this one may ask this node to transfer all its leaderships.
//! - An enrolled node (one that the cluster's metadata lists) may ask for all of these.
//!
//! Add new kinds of request between enrolled nodes to the gRPC service `Peer`, not here.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use multiraft_proto::cluster::JoinAnswer;
use multiraft_proto::cluster::join_question::Question;
use multiraft_proto::console::inquiry::About;
use multiraft_proto::peer::peer_request::Subject;
use multiraft_proto::peer::{MemoryNotice, PeerRequest};
use multiraft_transport::inquiry::Inquiry;
use prost::Message;
use tokio::task::JoinSet;

use crate::console::{Reporter, usage};
use crate::tasks::{clocks, memory};

/// A decoded request. Each variant goes to another part of the node.
#[derive(Debug, PartialEq)]
enum Request {
    /// A request for members, leases, health or client addresses, or a notice about disk space.
    PeerState(PeerRequest),
    /// A request of a node that wants to enter the cluster.
    Join(Question),
    /// A request for the size and the load of each local replica.
    Usage,
    /// A request for the time of this node's clock.
    Clock,
    /// A notice about the sender's memory.
    Memory(MemoryNotice),
    /// A request of a web console, with its topic. `None` if the request is malformed.
    Report(Option<About>),
}

fn decode(bytes: &[u8]) -> Request {
    let mut request = PeerRequest::decode(bytes).unwrap_or_default();
    match request.subject.take() {
        // A field other than `subject` is set.
        _ if request != PeerRequest::default() => Request::PeerState(request),
        // There are three ways to join the cluster. `Enrol` registers a node without groups, and `Adopt` a node that has groups.
        // With `Seat`, a machine with an empty disk asks for a node id, and identifies itself by its fixed number (its "seat").
        Some(Subject::Enrol(node)) => Request::Join(Question::Enrol(node)),
        Some(Subject::Adopt(address)) => Request::Join(Question::Adopt(address)),
        Some(Subject::Seat(seat)) => Request::Join(Question::Seat(seat)),
        Some(Subject::Usage(true)) => Request::Usage,
        Some(Subject::Clock(true)) => Request::Clock,
        Some(Subject::Memory(notice)) => Request::Memory(notice),
        Some(Subject::Overview(query)) => Request::Report(Some(About::Overview(query))),
        Some(Subject::Group(query)) => Request::Report(Some(About::Group(query))),
        Some(Subject::Upkeep(query)) => Request::Report(Some(About::Upkeep(query))),
        Some(Subject::Identities(query)) => Request::Report(Some(About::Identities(query))),
        Some(Subject::Usage(false) | Subject::Clock(false)) | None => Request::Report(None),
    }
}

/// Serves inquiries until the future is dropped. The transport bounds the number of open inquiries.
///
/// `reporter` builds the reports for consoles, and gives access to the rest of the node.
pub(crate) async fn serve(reporter: Arc<Reporter>) {
    let (mut inquiries, mut tasks) = (reporter.node().transport.inquiries(), JoinSet::new());
    while let Some(inquiry) = inquiries.recv().await {
        while tasks.try_join_next().is_some() {}
        tasks.spawn(respond(Arc::clone(&reporter), inquiry));
    }
}

async fn respond(reporter: Arc<Reporter>, mut inquiry: Inquiry) {
    let (operations, backend) = (&reporter.operations, reporter.node().gate.backend());
    let response = match decode(&inquiry.question) {
        Request::PeerState(request) => backend
            .respond_to_peer(inquiry.from, &request)
            .encode_to_vec(),
        Request::Join(request) => {
            let response = operations.agent.respond_to_join(request).await;
            let response = response.unwrap_or_else(|status| JoinAnswer {
                code: status.code().into(),
                message: status.message().to_owned(),
                ..JoinAnswer::default()
            });
            response.encode_to_vec()
        }
        Request::Usage => usage(operations).encode_to_vec(),
        Request::Clock => clocks::own().encode_to_vec(),
        Request::Memory(notice) => {
            memory::notices::on_notice(reporter.node(), inquiry.from, &notice);
            Vec::new()
        }
        Request::Report(about) => tokio::select! {
            report = reporter.respond(inquiry.from, about) => report.encode_to_vec(),
            () = inquiry.answer.closed() => return,
        },
    };
    drop(inquiry.answer.send(response));
}
