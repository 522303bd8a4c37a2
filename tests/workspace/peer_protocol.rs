//! The chart, the manifest and the package refuse an upgrade of single nodes by the peer protocol's version, so each has a copy of it.

use std::path::Path;

/// The number after each occurrence of `prefix` in a file.
fn numbers_after(file: &str, prefix: &str) -> Vec<u16> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let text = std::fs::read_to_string(root.join(file)).unwrap();
    let number = |rest: &str| {
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        digits.parse().unwrap()
    };
    text.split(prefix).skip(1).map(number).collect()
}

#[test]
fn the_deployments_name_the_peer_protocol_of_the_transport() {
    let [version] = numbers_after("transport/src/handshake.rs", "const VERSION: u16 = ")[..] else {
        panic!("the transport must define its version once");
    };
    for (file, prefix, count) in [
        ("chart/Chart.yaml", "multiraft/peer-protocol: \"", 1),
        ("kubernetes.yaml", "multiraft/peer-protocol: \"", 2),
        ("debian/preinst", "peer_protocol=", 1),
    ] {
        let found = numbers_after(&format!("server/deploy/{file}"), prefix);
        assert_eq!(found, vec![version; count], "{file}");
    }
}
