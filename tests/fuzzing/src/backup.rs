//! The parsers of the continuous backup: texts, objects, streams and listings. The first byte chooses among them.

use std::io::{self, Cursor, Read};

use multiraft_kv::backup::join::{Ending, Join};
use multiraft_server_backup::bucket::Location;
use multiraft_server_backup::keys::Keyring;
use multiraft_server_backup::name::{
    HeartbeatName, Kind, Listed, Name, Piece, RecordsName, Timeline,
};
use multiraft_server_backup::object::{self, Header, Mark};
use multiraft_server_backup::plan::{Point, lines, plan, ranges};
use multiraft_server_backup::time::Time;

const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

/// No input causes a panic, no changed object is accepted, and each listed revision has a plan.
pub fn backup_bucket(data: &[u8]) {
    match data.split_first().map(|(part, rest)| (part % 4, rest)) {
        Some((0, rest)) => texts(&String::from_utf8_lossy(rest)),
        Some((1, rest)) => objects(rest),
        Some((2, rest)) => drop(streams(rest)),
        Some((_, rest)) => listing(rest),
        None => {}
    }
}

fn texts(text: &str) {
    let names = [
        Piece::parse(text).map(|name| name.to_string()),
        RecordsName::parse(text).map(|name| name.to_string()),
        HeartbeatName::parse(text).map(|name| name.to_string()),
    ];
    assert!(names.iter().flatten().all(|name| name == text));
    if let Ok(time) = text.parse::<Time>() {
        assert_eq!(time.to_string().parse().unwrap_or(time), time);
    }
    drop((Keyring::parse(text), text.parse::<Location>()));
}

fn objects(data: &[u8]) {
    let keys = Keyring::parse(KEY).unwrap();
    let read = |bytes: &[u8]| {
        let mut body = Vec::new();
        object::open(Box::new(Cursor::new(bytes.to_vec())), &keys, "name")
            .ok()?
            .read_to_end(&mut body)
            .ok()?;
        Some(body)
    };
    assert_eq!(read(data), None);
    let mut bytes = Vec::new();
    object::write(&mut bytes, &keys, "name", &Header::default(), &|out| {
        out.write_all(data)
    })
    .unwrap();
    assert_eq!(read(&bytes).as_deref(), Some(data));
    let place = crc32fast::hash(data) as usize % bytes.len();
    assert_eq!(read(&bytes[..place]), None);
    bytes[place] ^= 1;
    assert_eq!(read(&bytes), None);
}

/// A point, and streams with their lengths before them. Each gets its right checksum.
fn streams(data: &[u8]) -> Option<()> {
    let (point, mut rest) = data.split_first()?;
    let mut join = Join::new(
        i64::from(*point).max(1),
        Some(tempfile::tempfile().unwrap()),
    );
    while let Some((length, tail)) = rest.split_first() {
        let stream;
        (stream, rest) = tail.split_at_checked(usize::from(*length))?;
        let ending = if rest.is_empty() {
            Ending::After
        } else {
            Ending::Before
        };
        join.add(
            &mut stream.chain(&crc32fast::hash(stream).to_le_bytes()[..]),
            None,
            ending,
        )
        .ok()?;
    }
    join.check().ok()?;
    join.finish().unwrap().write_to(&mut io::sink()).ok()
}

fn listing(data: &[u8]) {
    let object = |&[flags, revision, span, time]: &[u8; 4]| {
        let revision = i64::from(revision % 32) + 1;
        let name = Piece {
            timeline: Timeline {
                group: 7,
                number: (flags & 1).into(),
            },
            kind: if flags & 6 == 0 {
                Kind::Base
            } else {
                Kind::Slice
            },
            revision,
            index: (flags >> 6).into(),
            from: (revision - i64::from(span % 8)).max(0),
            time: Time((time % 32).into()),
        };
        Listed {
            name,
            bytes: 0,
            stored: name.time,
        }
    };
    let mut history: Vec<Listed> = data.as_chunks().0.iter().take(64).map(object).collect();
    history.sort_by_key(|object| object.name);
    let marks = |Listed { name, .. }: &Listed| {
        let marks = vec![Mark {
            millis: name.time.0 / 2,
            revision: name.from,
        }];
        Ok(Header {
            marks,
            is_thinned: name.index == 1,
            ..Header::default()
        })
    };
    for line in lines(&history) {
        for revision in 1..34 {
            let is_listed = ranges(line)
                .iter()
                .any(|range| (range.first.revision..=range.last.revision).contains(&revision));
            assert!(
                !is_listed || plan(7, line, Point::Revision(revision), &marks).is_ok(),
                "{revision}: {line:?}"
            );
        }
    }
    for time in (0..33).map(Time) {
        assert!(
            plan(7, &history, Point::At(time), &marks)
                .ok()
                .is_none_or(|plan| plan.moment.time <= time)
        );
    }
}

/// A stream without its checksum, whose one change is a put with a lease.
fn stream(revision: u8) -> Vec<u8> {
    let main = u64::from(revision);
    let row = [
        &[1][..],
        &[0; 12],
        &[
            0x0a, 1, b'k', 0x10, 2, 0x18, revision, 0x20, 1, 0x2a, 1, b'v', 0x30, 9,
        ],
    ]
    .concat();
    let state = [main, 1, main, 0].map(u64::to_le_bytes).concat();
    let counts = [1, 0].map(u64::to_le_bytes).concat();
    let bytes = [
        &b"MRKVSNAP\x02\0\0\0"[..],
        &state,
        &[2, 12, 0, 0, 0, 27, 0, 0, 0],
        &main.to_be_bytes(),
        &[0; 4],
        &row,
        &[255],
        &counts,
    ]
    .concat();
    [vec![u8::try_from(bytes.len()).unwrap()], bytes].concat()
}

/// Valid inputs for each part of [`backup_bucket`].
pub fn backup_seeds() -> Vec<Vec<u8>> {
    let slice = format!(
        "groups/7/0/slice/{:020}-{:020}-{:020}-{:020}",
        9, 12, 4, 1000
    );
    let records = RecordsName {
        position: ((0, 5), 1),
        time: Time(1000),
    }
    .to_string();
    let texts = [
        &slice,
        &records,
        KEY,
        "s3://bucket/prefix",
        "file:///dir",
        "2026-12-01 10:00:00.5+01:00",
    ];
    let joined = [vec![2, 3], stream(2), stream(3), stream(4)].concat();
    assert!(streams(&joined[1..]).is_some());
    let others = [
        b"\x01MRBUCKET\x01\0\0\0".to_vec(),
        joined,
        vec![
            3, 0, 1, 1, 1, 2, 4, 3, 5, 2, 9, 2, 9, 0, 12, 1, 12, 1, 8, 3, 20,
        ],
    ];
    texts
        .map(|text| [&[0], text.as_bytes()].concat())
        .into_iter()
        .chain(others)
        .collect()
}
