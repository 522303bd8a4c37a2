//! The bytes of the inquiries between nodes. A change of them needs a new version of the peer protocol.

use multiraft_proto::cluster::{JoinQuestion, NodeRecord};
use multiraft_proto::console::{
    self, GroupRequest, IdentitiesRequest, OverviewRequest, UpkeepRequest,
};
use multiraft_proto::peer::{
    Entry, LeaseRequest, LeaseResponse, PeerResponse, ReplicaUsage, Usage,
};

use super::*;

#[test]
fn requests_reach_their_handlers() {
    let request = PeerRequest {
        directory: true,
        leases: vec![LeaseRequest {
            group: 7,
            needed: 8,
            id: 9,
        }],
        members_of: 7,
        is_probe: true,
        ..PeerRequest::default()
    };
    let bytes = b"\xa0\x06\x01\xaa\x06\x06\x08\x07\x10\x08\x18\x09\xb0\x06\x07\xb8\x06\x01";
    assert_eq!(request.encode_to_vec(), bytes);
    assert_eq!(decode(bytes), Request::PeerState(request));
    assert_eq!(decode(b"\xc0\x07\x01"), Request::Usage);
    for (bytes, request) in [
        (&b"\xf2\x06\x00"[..], Question::Enrol(NodeRecord::default())),
        (b"\xfa\x06\x03a:1", Question::Adopt("a:1".into())),
        (b"\x80\x07\x02", Question::Seat(2)),
    ] {
        let question = Some(request.clone());
        assert_eq!(JoinQuestion { question }.encode_to_vec(), bytes);
        assert_eq!(decode(bytes), Request::Join(request));
    }
    for (bytes, about) in [
        (&b"\x0a\x00"[..], About::Overview(OverviewRequest {})),
        (b"\x12\x00", About::Group(GroupRequest::default())),
        (b"\x1a\x00", About::Upkeep(UpkeepRequest::default())),
        (b"\x22\x00", About::Identities(IdentitiesRequest {})),
    ] {
        let about = Some(about);
        assert_eq!(decode(bytes), Request::Report(about.clone()));
        assert_eq!(console::Inquiry { about }.encode_to_vec(), bytes);
    }
}

#[test]
fn unknown_and_malformed_requests_get_an_error_report() {
    for bytes in [&b""[..], b"\xff", b"\xc0\x0c\x01", b"\xc0\x07\x00"] {
        assert_eq!(decode(bytes), Request::Report(None), "{bytes:?}");
    }
}

#[test]
fn responses_have_fixed_bytes() {
    let response = PeerResponse {
        directory: vec![Entry {
            node: 1,
            host: "h".into(),
            port: 3,
            domains: vec!["d".into()],
            default_group: 5,
            default_name: "g".into(),
            port_offset: 7,
            name: "n".into(),
            client_urls: vec!["c".into()],
            peer_urls: vec!["p".into()],
            serves_sole_tenant: false,
        }],
        leases: vec![LeaseResponse {
            remaining_millis: Some(0),
        }],
        membership: b"m".to_vec(),
        term: 4,
        health: None,
        padding: Vec::new(),
        first_groups: Vec::new(),
    };
    let bytes = b"\xa2\x06\x1a\x08\x01\x12\x01h\x18\x03\x22\x01d\x28\x05\x32\x01g\x38\x07\x42\x01n\
        \x4a\x01c\x52\x01p\xaa\x06\x02\x08\x00\xb2\x06\x01m\xb8\x06\x04";
    assert_eq!(response.encode_to_vec(), bytes);
    let replicas = vec![ReplicaUsage {
        group: 1,
        name: "n".into(),
        bytes: 3,
        quota: 4,
        rate: 2.0,
        rate_limit: 6,
        is_throttled: true,
        backup_lag: Some(0),
    }];
    let bytes = b"\xc2\x07\x18\x08\x01\x12\x01n\x18\x03\x20\x04\x29\0\0\0\0\0\0\0\x40\
        \x30\x06\x38\x01\x40\x00";
    assert_eq!(Usage { replicas }.encode_to_vec(), bytes);
}
