//! The client URLs of a node that stands in for an etcd member.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::{fs, io};

use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::{NodeError, listen};
use crate::config::{Config, EtcdMember, Listen, UnixSocket};
use crate::net::door::{Door, Protocols};
use crate::net::listener::Listener;

/// Sets the protocols of the API's own address, and adds a task for each further address.
pub(super) async fn open(
    config: &Config,
    member: &EtcdMember,
    port: &mut Listener,
    tasks: &mut JoinSet<()>,
) -> Result<(), NodeError> {
    let usual = Protocols {
        lacks_gateway: member.lacks_gateway,
        is_http_only: false,
    };
    let protocols = |address: &Listen| Protocols {
        is_http_only: member.http_only.contains(address),
        ..usual
    };
    port.door.protocols = protocols(&Listen {
        host: config.api_host.clone(),
        port: config.api_port,
        has_tls: config.tls.is_some(),
    });
    for address in &member.listeners {
        let listener = listen(&address.host, address.port, "the API", "--api-port").await?;
        let door = Door::of_node(address.has_tls, protocols(address));
        tasks.spawn(port.doors().accept(listener, door));
    }
    for UnixSocket { path, has_tls } in &member.unix_sockets {
        let door = Door::of_node(*has_tls, usual);
        match bind_unix(path) {
            Ok(listener) => drop(tasks.spawn(port.doors().accept_unix(listener, door))),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the Unix socket is not served");
            }
        }
    }
    Ok(())
}

/// Replaces the socket of an earlier process, but no other kind of file.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    if fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}
