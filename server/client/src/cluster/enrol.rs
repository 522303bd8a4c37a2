//! Creates a cluster's directory, and enrols running nodes in it.
//!
//! The directory is the Raft group that stores the records of a cluster's nodes and groups. It starts on one node, the founder.
//! A node is *enrolled* once the directory has a record of it. The `Adopt` call enrols a running node together with its groups.

use std::collections::BTreeMap;

use multiraft_proto::cluster::{AdoptRequest, AdoptResponse, InitRequest};
use multiraft_proto::node::MemberConfig;
use tonic::transport::Uri;

use super::Directory;
use crate::address::parse_host;
use crate::groups::Invitation;
use crate::{Client, Error, Options, Warning};

/// Creates a directory at the first endpoint, and enrols the nodes at the other endpoints. All endpoints have to respond.
///
/// This function sets the request's `host` from the first endpoint, and adds the other endpoints' nodes to its `raft_addresses`.
pub async fn init(mut request: InitRequest, options: &Options) -> Result<AdoptResponse, Error> {
    let what = "cluster init";
    let first = options.first_endpoint()?;
    let founder = Client::connect(first, options).await?;
    let founder_status = founder.status(&[]).await?;
    let founder_id = founder_status.node_id;
    // The first endpoint with each node id, and its incarnation, which is the random id of its data directory.
    let mut seen = BTreeMap::from([(founder_id, (first, founder_status.incarnation))]);
    request.host = host_of(first);
    // A client of the directory for each further endpoint that is enrolled already.
    let mut directories = Vec::new();
    for endpoint in &options.endpoints[1..] {
        let other = Client::connect(endpoint, options).await?;
        let status = other.status(&[]).await?;
        let id = status.node_id;
        // The founder reaches its peers by their ids, so it would find only one of two nodes with the same id.
        let (earlier, incarnation) = *seen.entry(id).or_insert((endpoint, status.incarnation));
        if incarnation != status.incarnation {
            return Err(Error::Refused {
                what,
                message: format!(
                    "the nodes at {earlier} and {endpoint} both have the id {id}: start one of them with another --node and an \
                     empty data directory"
                ),
            });
        }
        if id != founder_id {
            request
                .raft_addresses
                .push(without_wildcard_host(&status.raft_address, endpoint));
        }
        // `Directory::at` succeeds only for a node that is already enrolled.
        if let Ok(directory) = Directory::at(what, &other, options).await {
            directories.push(directory);
        }
    }
    // The command is refused if another node is enrolled and the founder is not. Otherwise, repeating the command with the endpoints
    // in another order would create a second directory.
    let is_founder_enrolled = Directory::at(what, &founder, options).await.is_ok();
    if let Some(directory) = directories.first().filter(|_| !is_founder_enrolled) {
        let enrolled_endpoint = directory.client.endpoint();
        return Err(Error::Refused {
            what,
            message: format!(
                "the node at {enrolled_endpoint} has a directory already: enrol the others with `multiraft cluster adopt \
                 RAFT_ADDRESS... --endpoint {enrolled_endpoint}`"
            ),
        });
    }
    // `for_work` selects the longer timeout for slow calls, and `answer` waits for the response.
    let founder = founder.for_work();
    let request = founder.request(request);
    founder
        .answer(what, founder.directory().init(request))
        .await
}

fn host_of(endpoint: &str) -> String {
    let uri = endpoint.parse::<Uri>().unwrap_or_default();
    uri.host()
        .unwrap_or_default()
        .trim_matches(['[', ']'])
        .to_owned()
}

/// Replaces a wildcard host in a Raft address with the endpoint's host, because peers cannot dial a wildcard.
fn without_wildcard_host(address: &str, endpoint: &str) -> String {
    match parse_host(address) {
        Ok((host, Some(port))) if ["0.0.0.0", "::"].contains(&host.as_str()) => {
            host_and_port(&host_of(endpoint), port.into())
        }
        _ => address.to_owned(),
    }
}

fn host_and_port(host: &str, port: i32) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Prepares nodes to share a group. If one of `nodes` is enrolled, this function enrols all `members` in the same directory.
///
/// An enrolled node refuses peers that are not enrolled, so the group would otherwise wait for them for ever. `what` names the
/// operation in error messages.
pub(crate) async fn enrol_together(
    what: &'static str,
    nodes: &[&Client],
    members: &[MemberConfig],
    options: &Options,
) -> Result<(), Error> {
    let mut directories = Vec::new();
    for node in nodes {
        // After a failure, the node is not enrolled, is down, or refuses this client. The caller's operation reports the last two cases
        // itself.
        directories.extend(Directory::at(what, node, options).await.ok());
    }
    let Some(directory) = directories.first() else {
        return Ok(());
    };
    // `survey` is the directory's report of the cluster's state.
    let directory_id_of =
        |directory: &Directory| directory.survey.cluster.map(|cluster| cluster.directory_id);
    if let Some(other) = directories
        .iter()
        .find(|other| directory_id_of(other) != directory_id_of(directory))
    {
        let (one, other) = (directory.client.endpoint(), other.client.endpoint());
        let message = format!(
            "the nodes at {one} and {other} belong to different directories, and cannot share a group"
        );
        return Err(Error::Refused { what, message });
    }
    directory.adopt_missing(members).await
}

/// Prepares `group join`. If the joining node or an endpoint is enrolled, this function enrols all `members` in the same directory.
pub async fn adopt_for_join(
    joining: &Client,
    members: &[MemberConfig],
    options: &Options,
) -> Result<(), Error> {
    // Unreachable endpoints are skipped.
    let mut others = Vec::new();
    for endpoint in options
        .endpoints
        .iter()
        .filter(|endpoint| *endpoint != joining.endpoint())
    {
        others.extend(Client::connect(endpoint, options).await);
    }
    let nodes: Vec<&Client> = std::iter::once(joining).chain(&others).collect();
    enrol_together("join", &nodes, members, options).await
}

impl Directory {
    /// Enrols each member that has no record in this directory.
    async fn adopt_missing(&self, members: &[MemberConfig]) -> Result<(), Error> {
        let known: Vec<u32> = self.nodes().map(|record| record.node_id).collect();
        // An invitation is a placeholder member, which has no node to adopt yet.
        let is_missing = |member: &&MemberConfig| {
            !known.contains(&member.node_id) && Invitation::of(member.node_id).is_none()
        };
        let mut request = AdoptRequest::default();
        for member in members.iter().filter(is_missing) {
            self.options.warn(Warning::Adopting {
                node: member.node_id,
            });
            let address = host_and_port(&member.host, member.port);
            request.raft_addresses.push(address);
        }
        if !request.raft_addresses.is_empty() {
            self.adopt(request).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_host_is_replaced_by_the_host_of_the_endpoint() {
        for (address, endpoint, want) in [
            ("0.0.0.0:5000", "two:8080", "two:5000"),
            ("[::]:5000", "https://[::1]:8080", "[::1]:5000"),
            ("10.0.0.2:5000", "two:8080", "10.0.0.2:5000"),
        ] {
            assert_eq!(without_wildcard_host(address, endpoint), want);
        }
    }
}
