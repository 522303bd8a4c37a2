//! Sends and reads the later fields of the handshake between two nodes. Both ends use these functions, after they have exchanged
//! their node ids and protocol versions. The fields are:
//!
//! - The *process id*, a random id of the running process.
//! - The id of the *directory*, the Raft group in which a cluster registers (*enrols*) its nodes.
//! - The addresses at which a node accepts peers and clients.

use std::net::IpAddr;
use std::num::NonZeroU64;

use bytes::BufMut;
use multiraft_engine::traits::PeerAddress;
use tokio::io::AsyncReadExt;

use crate::config::Config;
use crate::error::Error;
use crate::introduce;
use crate::link::Common;
use crate::stream::Stream;

/// Sends this process's id and the directory's id. A node that is not enrolled sends 0 as the directory's id.
pub(super) async fn send_process_and_directory(
    stream: &mut Stream,
    common: &Common,
) -> Result<(), Error> {
    let mut bytes = common.process.get().to_le_bytes().to_vec();
    bytes.put_u64_le(common.admission.directory().map_or(0, NonZeroU64::get));
    Ok(stream.writer.send(&bytes).await?)
}

/// Reads the id of the directory in which the peer is enrolled. Returns `None` if it is not enrolled.
pub(super) async fn read_directory(stream: &mut Stream) -> Result<Option<NonZeroU64>, Error> {
    Ok(NonZeroU64::new(stream.reader.read_u64_le().await?))
}

/// Reads an address that the peer sends about itself. Returns `None` if the peer has no such address.
pub(super) async fn read_address(stream: &mut Stream) -> Result<Option<PeerAddress>, Error> {
    Ok(to_dialable(
        introduce::read(&mut stream.reader).await?,
        stream.remote,
    ))
}

/// Replaces an empty host with the connection's remote IP address. Returns `None` for port 0, which means no address.
pub(crate) fn to_dialable(mut address: PeerAddress, remote: IpAddr) -> Option<PeerAddress> {
    if address.host.is_empty() {
        address.host = remote.to_canonical().to_string();
    }
    Some(address).filter(|address| address.port != 0)
}

pub(super) async fn send_client_address(stream: &mut Stream, config: &Config) -> Result<(), Error> {
    let no_address = PeerAddress {
        host: String::new(),
        port: 0,
    };
    let address = config.client_address.as_ref().unwrap_or(&no_address);
    Ok(stream.writer.send(&introduce::encode(address)).await?)
}
