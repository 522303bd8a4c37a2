//! The pages of a node.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::cli::until;
use super::{PATIENCE, Process, wait};

/// The whole response with its status line, or why there is none.
pub fn page(node: &Process, path: &str) -> String {
    let address = ([127, 0, 0, 1], node.metrics_port).into();
    multiraft_tests_harness::page(address, path, PATIENCE).unwrap_or_else(|error| error.to_string())
}

/// The response of `/readyz`, as an error unless the node is ready.
pub fn readiness(node: &Process) -> Result<String, String> {
    let response = page(node, "/readyz");
    wait::require(response.contains(" 200 OK"), response)
}

/// Waits until the response contains the text.
pub async fn until_page(node: &Process, path: &str, text: &str) {
    until(text, || {
        let response = page(node, path);
        (response.contains(text), response)
    })
    .await;
}

/// What a node answers to a request of HTTP/1.
pub fn http(node: &Process, head: &str, body: &[u8]) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", node.api_port)).unwrap();
    let length = body.len();
    write!(
        stream,
        "{head}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    stream.write_all(body).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}
