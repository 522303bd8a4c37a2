//! Assigns a dedicated client port to a group, and finds the addresses at which its members serve that port.

use std::time::{Duration, Instant};

use multiraft_proto::admin::{GroupStatus, SetGroupPortRequest, StatusResponse};

use super::names::find_group;
use crate::cluster::{Directory, reach};
use crate::{Client, Error, GroupRef, Options, Survey, Warning};

/// How long a member may take to open the port.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Fails if another group has this port, on the endpoints or on their peers. Port 0 means no port, and always passes.
pub async fn check_port(group: &GroupRef, port: u16, options: &Options) -> Result<(), Error> {
    if port == 0 {
        return Ok(());
    }
    // A survey has the status of each endpoint.
    let survey = Survey::of(options).await?;
    let statuses: Vec<_> = survey.statuses.iter().collect();
    let is_conflict =
        |other: &GroupStatus| other.port == u32::from(port) && !group.refers_to(other);
    match find_group(is_conflict, &statuses, options, |node| {
        Warning::PortUnchecked { node, port }
    })
    .await?
    {
        Some(other) => Err(Error::Refused {
            what: "set",
            message: format!(
                "group {} has port {port} already: choose another one",
                other.group_id
            ),
        }),
        None => Ok(()),
    }
}

/// Sets a group's port, or removes it if `port` is 0. Returns the addresses at which the members serve that port.
///
/// A member that cannot open the port causes a warning.
pub async fn set_port(
    group: &GroupRef,
    port: u16,
    options: &Options,
) -> Result<Vec<String>, Error> {
    check_port(group, port, options).await?;
    let (client, group_id) = Client::connect_to_replica(options, group).await?;
    let request = client.request(SetGroupPortRequest {
        group_id,
        port: port.into(),
    });
    client
        .answer("set", client.admin().set_group_port(request))
        .await?;
    port_addresses(&client, group_id, port, options).await
}

/// Waits until the members of a group have opened its port, and returns their addresses. The node of `client` must have a
/// replica.
///
/// A member that cannot open the port causes a warning.
pub async fn port_addresses(
    client: &Client,
    group_id: u32,
    port: u16,
    options: &Options,
) -> Result<Vec<String>, Error> {
    if port == 0 {
        return Ok(Vec::new());
    }
    // If the cluster has a directory (a metadata group), the node of `client` forwards the calls to its peers.
    let directory = Directory::at("set", client, options).await.ok();
    let local_status = wait_until_opened(client, group_id, port).await?;
    let mut members = vec![Ok(local_status.clone())];
    for peer in local_status.peers.iter().filter(|peer| peer.connected) {
        let peer_status = async {
            wait_until_opened(
                &reach(directory.as_ref(), peer, options).await?,
                group_id,
                port,
            )
            .await
        };
        members.push(peer_status.await);
    }
    let mut addresses = Vec::new();
    for member in members {
        // Each status lists at most one replica, because only this group was requested.
        match member.map(|mut status| status.groups.pop().unwrap_or_default()) {
            Ok(replica) if !replica.port_address.is_empty() => addresses.push(replica.port_address),
            // The member is a witness (a voter without data), or has not tried to open the port yet.
            Ok(replica) if replica.port_failure.is_empty() => {}
            Ok(replica) => options.warn(Warning::PortNotServed {
                cause: replica.port_failure,
            }),
            Err(failure) => options.warn(Warning::Failed(failure)),
        }
    }
    Ok(addresses)
}

/// Polls a node's status of the group until the node has tried to open the port, or `OPEN_TIMEOUT` has passed. Returns the last
/// status. A witness opens no port, so its first status is returned at once.
async fn wait_until_opened(
    client: &Client,
    group_id: u32,
    port: u16,
) -> Result<StatusResponse, Error> {
    let started_at = Instant::now();
    loop {
        let status = client.status(&[group_id.into()]).await?;
        let has_tried = status.groups.iter().all(|replica| {
            let has_port_outcome =
                !(replica.port_address.is_empty() && replica.port_failure.is_empty());
            replica.role() == multiraft_proto::admin::group_status::Role::Witness
                || (replica.port == u32::from(port) && has_port_outcome)
        });
        if has_tried || started_at.elapsed() > OPEN_TIMEOUT {
            return Ok(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
