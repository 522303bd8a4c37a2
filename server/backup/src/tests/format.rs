//! Objects, damage, keys, times, and the stored sample.

use std::fs;

use super::*;
use crate::keys::Keyring;
use crate::object::{self, Header};
use crate::tenants::Tenants;

#[test]
fn a_missing_cut_swapped_or_flipped_object_fails_verify_and_restore() {
    let mut bench = Bench::new();
    for _ in 0..3 {
        bench.put_with(
            "secret-key",
            [&b"secret-value"[..], &noise(70_000)].concat(),
            0,
        );
        bench.ship(Streams::Slice);
    }
    let files: Vec<_> = bench
        .objects()
        .iter()
        .map(|object| bench.file(object.name))
        .collect();
    for (at, file) in files.iter().enumerate() {
        let good = fs::read(file).unwrap();
        assert!(!good.windows(6).any(|part| part == b"secret"));
        let flipped = [0, 8, 12, 30, 60, 66_000, good.len() - 1].map(|place| {
            let mut bytes = good.clone();
            bytes[place] ^= 1;
            bytes
        });
        let cut =
            [0, 52, 52 + (64 << 10) + 16, good.len() - 1].map(|length| good[..length].to_vec());
        let others = [
            fs::read(&files[(at + 1) % 3]).unwrap(),
            [&good[..], b"x"].concat(),
        ];
        for bad in flipped.into_iter().chain(cut).chain(others) {
            fs::write(file, bad).unwrap();
            assert!(bench.restore(Point::Newest).unwrap_err().is_unreadable());
            assert!(
                bench
                    .problems(Extent::Newest)
                    .contains(file.file_name().unwrap().to_str().unwrap())
            );
        }
        // Only a node can know of a missing last object.
        fs::remove_file(file).unwrap();
        assert!(bench.restore(Point::Revision(4)).is_err());
        assert_eq!(
            bench.problems(Extent::Newest).contains("is missing"),
            at < 2
        );
        fs::write(file, good).unwrap();
    }
    bench.ship(Streams::SliceAndBase);
    fs::remove_file(&files[2]).unwrap();
    assert_eq!(bench.problems(Extent::Newest), "");
    assert!(bench.problems(Extent::All).contains("is missing"));
}

#[test]
#[ignore = "takes long"]
fn an_object_of_several_parts_appears_whole_or_not_at_all() {
    let mut bench = Bench::new();
    for key in 0..6 {
        bench.put_with(&key.to_string(), noise(1 << 20), 0);
    }
    bench.ship(Streams::Slice);
    assert!(bench.restore(Point::Newest).unwrap() == bench.keys(GROUP));
    let name = crate::name::Piece {
        index: 99,
        ..bench.objects()[0].name
    };
    let broken = bench.archive.put(name, &Header::default(), 0, &|out| {
        out.write_all(&noise(6 << 20))
            .and(Err(io::Error::other("broken")))
    });
    assert!(matches!(broken, Err(Error::Source(_))));
    assert_eq!(
        fs::read_dir(bench.file(name).parent().unwrap())
            .unwrap()
            .count(),
        1
    );
    bench.closer = None;
    assert!(matches!(bench.archive.pieces(GROUP.0), Err(Error::Closed)));
}

#[test]
fn the_first_key_encrypts_and_all_keys_decrypt() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    let [(first, _), (_, earlier)] = [(); 2].map(|()| keys::generate(&path).unwrap());
    assert_eq!(earlier, 1);
    let (text, mut bytes) = (fs::read_to_string(&path).unwrap(), Vec::new());
    object::write(
        &mut bytes,
        &Keyring::read(&path).unwrap(),
        "name",
        &Header::default(),
        &|_| Ok(()),
    )
    .unwrap();
    let (old, new) = text.split_once('\n').unwrap();
    let open = |text: &str| {
        object::open(
            Box::new(Cursor::new(bytes.clone())),
            &Keyring::parse(text).unwrap(),
            "name",
        )
    };
    assert_eq!(
        open(&format!("# rotated\r\n{new}\n {old}\r\n"))
            .unwrap()
            .key_id,
        first
    );
    assert!(matches!(open(new), Err(Error::UnknownKey { key, .. }) if key == first));
    fs::write(&path, "no key file").unwrap();
    assert!(keys::generate(&path).is_err() && Keyring::parse("\n").is_err());
}

#[test]
fn a_time_needs_its_zone() {
    for text in [
        "2026-12-01T10:00:00Z",
        "2026-12-01 15:30:00+05:30",
        "2026-12-01t02:00:00.0009-08:00",
        "2026-12-01 11:00:00 +0100",
        "2026-12-01 10:00:00 UTC",
    ] {
        assert_eq!(
            text.parse::<Time>().unwrap().to_string(),
            "2026-12-01T10:00:00.000Z",
            "{text}"
        );
    }
    for (text, words) in [
        ("2026-12-01 10:00:00", "no time zone"),
        ("2026-12-01", "no time zone"),
        ("2026-02-30T10:00:00Z", "such as"),
    ] {
        assert!(text.parse::<Time>().unwrap_err().contains(words), "{text}");
    }
}

/// `samples/write.sh` has made the sample with a real node. Its files never change.
#[test]
fn the_sample_of_format_1_is_restored() {
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/1");
    let (bucket, _closer) = open(sample.join("bucket"), sample.join("keys.txt"));
    let archive = Archive {
        directory: bucket.directories().unwrap()[0],
        bucket,
    };
    let tenants = Tenants::read(archive.clone()).unwrap();
    let (group, bench) = (
        tenants.named("orders")[0],
        Bench {
            archive,
            ..Bench::new()
        },
    );
    assert_eq!(
        (&*group.labels["team"], group.policy.unwrap().quota_bytes),
        ("shop", Some(1 << 30))
    );
    let verdict = bench
        .archive
        .verify(
            group.group_id,
            Extent::All,
            &tenants.heartbeats,
            &AtomicU64::new(0),
        )
        .unwrap();
    assert!(verdict.errors.is_empty(), "{verdict:?}");
    let history = bench.archive.pieces(group.group_id).unwrap();
    let time = fs::read_to_string(sample.join("time.txt"))
        .unwrap()
        .parse()
        .unwrap();
    for (point, want) in [
        (Point::At(time), "colour:4"),
        (Point::Revision(4), "colour:5 long:70000"),
        (Point::Newest, "colour:5 leased:3"),
    ] {
        let keys = bench
            .import(&bench.archive.plan(group.group_id, &history, point).unwrap())
            .unwrap();
        let keys: Vec<_> = keys
            .iter()
            .map(|kv| format!("{}:{}", kv.key.escape_ascii(), kv.value.len()))
            .collect();
        assert_eq!(keys.join(" "), want, "{point}");
        if point == Point::Newest {
            assert_eq!(bench.leases()[0].1, 3600);
        }
    }
}
