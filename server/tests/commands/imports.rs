//! `group import`: its flags, its input formats, and the backups of the first release.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;
use multiraft_proto::admin::Backup;
use multiraft_proto::mvccpb::KeyValue;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::support::cli::{done, refused};
use crate::support::load::put_soon;
use crate::support::{Cluster, Process, all};

/// Written by `multiraft export` of commit ef8e1ed: 10 keys at revision 11.
const LEGACY: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/fixtures/ef8e1ed-group.backup"
);

fn import<'a>(group: &'a str, file: &'a Path, flags: &[&'a str]) -> Vec<&'a str> {
    [&["group", "import", group, file.to_str().unwrap()], flags].concat()
}

/// A snapshot of group 1 with one key, at revision 2.
async fn export_one_key(cluster: &Cluster, file: &Path, value: &str) {
    cluster.bootstrap(1).await;
    let node = &cluster.nodes[0];
    put_soon(node, 1, "key", value).await;
    done(&[node], &["group", "export", "1", file.to_str().unwrap()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bumped_revision_makes_watchers_list_again() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let (node, file) = (&cluster.nodes[0], dir.path().join("db"));
    export_one_key(&cluster, &file, "value").await;
    for (flags, cause) in [
        (&["--bump-revision=9"][..], "needs --mark-compacted"),
        (&["--mark-compacted"], "needs a --bump-revision"),
        (
            &["--bump-revision=9223372036854775807", "--mark-compacted"],
            "smaller --bump-revision",
        ),
    ] {
        let text = refused(&[node], &import("2", &file, flags));
        assert!(text.contains(cause), "{text}");
    }
    let bump = ["--bump-revision=1000000", "--mark-compacted"];
    let follow = ["group", "import", "2", "--from=127.0.0.1:1", "--follow"];
    let text = refused(&[node], &[&follow[..], &bump].concat());
    assert!(text.contains("cannot be used with"), "{text}");

    let text = done(&[node], &import("2", &file, &bump));
    assert!(text.contains("revision 1000002,"), "{text}");
    let text = refused(&[node], &["kv", "watch", "--group=2", "--rev=53"]);
    assert!(text.contains("before revision 1000002 is gone"), "{text}");
    assert_eq!(done(&[node], &["kv", "get", "key", "--group=2"]), "value");
    let text = done(&[node], &["kv", "put", "key", "new", "--group=2"]);
    assert_eq!(text, "OK, revision 1000003\n");

    let text = done(&[node], &import("3", LEGACY.as_ref(), &bump));
    assert!(text.contains("revision 1000011,"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_has_the_quota_of_its_name() {
    let (mut cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let file = dir.path().join("db");
    export_one_key(&cluster, &file, &"v".repeat(20_000)).await;
    let quotas = ["--group-quota=10KiB", "--group-quota-of=large=1MiB"];
    cluster.nodes[0].restart_with(&quotas);
    cluster.ready().await;
    let node = &cluster.nodes[0];
    let text = refused(&[node], &import("other", &file, &[]));
    assert!(text.contains("--group-quota-of"), "{text}");
    done(&[node], &import("large", &file, &[]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_whose_length_is_off_is_refused_and_a_missing_hash_is_named() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let (node, file) = (&cluster.nodes[0], dir.path().join("db"));
    export_one_key(&cluster, &file, "value").await;
    let whole = std::fs::read(&file).unwrap();
    for bytes in [
        [&whole[..], b"\n"].concat(),
        whole[..whole.len() - 1].to_vec(),
        whole[..whole.len() - 31].to_vec(),
        whole.repeat(2),
        gzip(&whole.repeat(2)),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let text = refused(&[node], &import("2", &file, &[]));
        assert!(text.contains("its length"), "{text}");
    }
    for (group, cut_bytes) in [("2", 0), ("3", 32)] {
        std::fs::write(&file, &whole[..whole.len() - cut_bytes]).unwrap();
        let text = done(&[node], &import(group, &file, &[]));
        assert_eq!(text.contains("has no hash"), cut_bytes > 0, "{text}");
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gzip_and_standard_input_are_read_and_other_archives_are_named() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let (node, file) = (&cluster.nodes[0], dir.path().join("db"));
    export_one_key(&cluster, &file, "value").await;
    let snapshot = std::fs::read(&file).unwrap();
    let whole = gzip(&snapshot);
    // A database without its SHA-256, as in an etcd's directory. It is sent whole before gzip's checksum fails.
    let mut padded = snapshot[..snapshot.len() - 32].to_vec();
    padded.resize(1 << 20, 0);
    let mut bad_checksum = gzip(&padded);
    let checksum_at = bad_checksum.len() - 8;
    bad_checksum[checksum_at] ^= 1;
    let tar = [&[0; 257][..], b"ustar", &[0; 250], &snapshot].concat();
    for (bytes, cause) in [
        (&whole[..whole.len() / 2], "gzip decompression failed"),
        (&bad_checksum, "gzip decompression failed"),
        (b"PK\x03\x04 and more", "zip archive"),
        (b"\x28\xb5\x2f\xfd and more", "zstd archive"),
        (&gzip(&tar), "tar archive"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let text = refused(&[node], &import("9", &file, &[]));
        assert!(text.contains(cause), "{text}");
    }
    // Gzip members may be concatenated. The id is still free after the failures.
    let (first, second) = snapshot.split_at(5000);
    std::fs::write(&file, [gzip(first), gzip(second)].concat()).unwrap();
    done(&[node], &import("9", &file, &[]));
    let piped = Command::new(env!("CARGO_BIN_EXE_multiraft"))
        .args(["group", "import", "10", "-", "--endpoint"])
        .arg(format!("127.0.0.1:{}", node.api_port))
        .stdin(std::fs::File::open(&file).unwrap())
        .output();
    let piped = piped.unwrap();
    assert!(piped.status.success(), "{piped:?}");
    for group in ["--group=9", "--group=10"] {
        assert_eq!(done(&[node], &["kv", "get", group]), "key\tvalue\n");
    }
}

async fn check_legacy_keys(node: &Process, group: u32) {
    let keys = [0, 1, 11, 12, 3, 4, 5, 7, 8, 9].map(|key| format!("k{key}"));
    let values = [13, 1, 37, 25, 29, 17, 5, 33, 21, 9].map(|value| format!("v{value}"));
    let expected: Vec<_> = keys.into_iter().zip(values).collect();
    assert_eq!(all(node.channel().await, group).await.unwrap(), expected);
    let group = format!("--group={group}");
    let history = done(&[node], &["kv", "get", &group, "--rev=3"]);
    assert_eq!(history, "k1\tv1\nk5\tv5\n");
    let text = done(&[node], &["kv", "put", &group, "k", "v"]);
    assert_eq!(text, "OK, revision 12\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_the_first_release_is_imported_whole() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let text = done(&[node], &import("7", LEGACY.as_ref(), &[]));
    assert!(text.contains("revision 11,"), "{text}");
    check_legacy_keys(node, 7).await;
}

/// A backup in the first release's format with one put, at revision 2.
fn legacy_backup(key: &'static str, value_bytes: usize) -> Vec<u8> {
    let kv = KeyValue {
        key: key.into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        value: vec![7; value_bytes].into(),
        lease: 0,
    };
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap().to_le_bytes();
    let row = [&[1][..], &[0; 12], &kv.encode_to_vec()].concat();
    let mut state = b"MRKVSNAP\x01\0\0\0".to_vec();
    state.extend([1_u64, 1, 2].map(u64::to_le_bytes).concat());
    state.extend(
        [
            &b"\x02\x0c\0\0\0"[..],
            &length(&row),
            &2_u64.to_be_bytes(),
            &[0; 4],
            &row,
            &[255],
        ]
        .concat(),
    );
    state.extend([0_u64, 1].map(u64::to_le_bytes).concat());
    state.extend(crc32fast::hash(&state).to_le_bytes());
    let end = Backup {
        bytes: state.len() as u64,
        sha256: Sha256::digest(&state).to_vec(),
        revision: 0,
    };
    let mut file = b"MRBACKUP".to_vec();
    for (field, content) in [(1, vec![8, 1]), (2, state), (4, end.encode_to_vec())] {
        let mut part = Vec::new();
        prost::encoding::bytes::encode(field, &content, &mut part);
        file.extend(length(&part));
        file.extend(part);
    }
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_value_that_cannot_be_written_again_causes_a_warning() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    cluster.ready().await;
    let (node, file) = (&cluster.nodes[0], dir.path().join("db"));
    std::fs::write(&file, legacy_backup("large", 1_900_000)).unwrap();
    let text = done(&[node], &import("1", &file, &[]));
    assert!(
        text.contains("warning: values above") && text.contains("(1): large\n"),
        "{text}"
    );

    // An etcd snapshot of this length would end with its hash.
    let mut sizes = (1000..).map(|bytes| legacy_backup("small", bytes));
    std::fs::write(&file, sizes.find(|file| file.len() % 512 == 32).unwrap()).unwrap();
    let text = done(&[node], &import("2", &file, &[]));
    assert!(!text.contains("warning"), "{text}");
}
