//! Imports a group: uploads a snapshot to one node, which starts a new group from it.
//!
//! The upload is one stream of requests. A *header* names the group and has the import's options. The parts of the snapshot follow.

use std::time::Duration;

use multiraft_proto::admin::import_request::Part;
use multiraft_proto::admin::{ImportOptions, ImportRequest, ImportResponse};
use multiraft_proto::node::{GroupConfig, MemberConfig};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use crate::groups::own_member;
use crate::{Client, Error};

/// The number of snapshot parts that are read ahead.
const PARTS_QUEUED: usize = 4;
/// How long a failed import waits for the node to confirm that it was aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The sender for the parts of a snapshot. The channel closes once the node has responded.
pub type Parts = mpsc::Sender<ImportRequest>;

/// Wraps a piece of the snapshot in a request.
pub fn data_part(data: Vec<u8>) -> ImportRequest {
    ImportRequest {
        part: Some(Part::Data(data)),
        options: None,
    }
}

/// A client of the node that receives snapshots and starts groups from them.
pub struct Importer {
    client: Client,
    /// The node's id and Raft address. The node is the only initial member of each imported group.
    member: MemberConfig,
}

impl Importer {
    /// Prepares imports at the node of `client`.
    pub async fn at(client: Client) -> Result<Self, Error> {
        // An import takes long, so the client needs its longer timeout.
        let client = client.for_work();
        let member = own_member(&client, None).await?;
        Ok(Self { client, member })
    }

    pub fn node(&self) -> u32 {
        self.member.node_id
    }

    /// Starts the group on this node. The callback `send` writes the snapshot's parts to the channel that it gets.
    pub async fn import<E: From<Error>, S: Future<Output = Result<(), E>>>(
        &self,
        group_id: u32,
        options: ImportOptions,
        send: impl FnOnce(Parts) -> S,
    ) -> Result<ImportResponse, E> {
        let (client, member_config) = (&self.client, self.member.clone());
        let header = ImportRequest {
            part: Some(Part::Group(GroupConfig {
                group_id,
                members: vec![member_config],
            })),
            options: Some(options),
        };
        let (sender, receiver) = mpsc::channel(PARTS_QUEUED);
        sender.try_send(header.clone()).expect("the queue is empty");
        // This second sender keeps the stream open if `send` fails.
        let abort_sender = sender.clone();
        let mut admin = client.admin();
        let importing = admin.import(Request::new(ReceiverStream::new(receiver)));
        tokio::pin!(importing);
        let response = tokio::select! {
            response = &mut importing => response,
            result = send(sender) => {
                if let Err(failure) = result {
                    // A regular end of the stream would make the data look complete. The header is therefore sent a second time,
                    // which makes the node abort the import.
                    let abort = async { tokio::join!(abort_sender.send(header), importing) };
                    tokio::time::timeout(ABORT_TIMEOUT, abort).await.ok();
                    return Err(failure);
                }
                drop(abort_sender);
                importing.await
            }
        };
        let response = response.map_err(|status| client.failure("import", status))?;
        Ok(response.into_inner())
    }
}
