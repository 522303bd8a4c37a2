//! A real key-value machine and a directory. The tests take the place of the leader and of its clock.
#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

mod clocks;
mod format;
mod histories;
mod losses;
mod model;
pub(crate) mod records;
mod rules;
mod users;

use std::fs::File;
use std::io::{self, Cursor, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut};
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_kv::auth::Caller;
use multiraft_kv::backup::slice::Streams;
use multiraft_kv::backup::{BEGINNING, import};
use multiraft_kv::command::{Request, encode_command_of};
use multiraft_kv::{KvConfig, KvMachine};
use multiraft_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use multiraft_proto::mvccpb::KeyValue;
use tokio::runtime::Runtime;

use crate::archive::Archive;
use crate::bucket::{Access, Bucket, Closer, Location, Retries};
use crate::marks::Marks;
use crate::name::{Listed, Name, Timeline};
use crate::plan::{Plan, Point};
use crate::restore::Extent;
use crate::ship::{Position, Shipment};
use crate::time::Time;
use crate::{Error, keys};

const GROUP: GroupId = GroupId(7);
/// The group into which points are imported.
const COPY: GroupId = GroupId(8);

fn open(folder: PathBuf, key_file: PathBuf) -> (Arc<Bucket>, Closer) {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    let _entered = RUNTIME.enter();
    Bucket::open(
        &Access {
            location: Location::Directory(folder),
            key_file,
            allows_instance_credentials: false,
        },
        Retries::Node,
    )
    .unwrap()
}

fn machine(dir: &Path) -> Arc<KvMachine> {
    KvMachine::open(&dir.join("kv"), KvConfig::default()).unwrap()
}

struct Bench {
    machine: Arc<KvMachine>,
    archive: Archive,
    log: Vec<(GroupId, Entry)>,
    term: u64,
    /// It advances by a second with each entry and each cut.
    now: Time,
    marks: Marks,
    closer: Option<Closer>,
    dir: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        keys::generate(&dir.path().join("key")).unwrap();
        let (bucket, closer) = open(dir.path().join("bucket"), dir.path().join("key"));
        let archive = Archive {
            bucket,
            directory: 1,
        };
        archive.create().unwrap();
        let (machine, now) = (machine(dir.path()), Time(1_600_000_000_000));
        Self {
            machine,
            archive,
            log: Vec::new(),
            term: 1,
            now,
            marks: Marks::default(),
            closer: Some(closer),
            dir,
        }
    }

    /// Afterwards only the store has the history, and no index is loaded.
    fn restart(self) -> Self {
        self.machine.flush().unwrap();
        drop(self.machine);
        Self {
            machine: machine(self.dir.path()),
            marks: Marks::default(),
            ..self
        }
    }

    fn timeline(&self) -> Timeline {
        Timeline::of_term(GROUP.0, self.term)
    }

    fn revision(&self) -> i64 {
        self.machine.revision(GROUP).unwrap()
    }

    fn tick(&mut self) {
        self.now.0 += 1000;
        self.marks.sample(self.now, Some(self.revision()));
    }

    fn apply(&mut self, request: Request) {
        let root = Caller {
            user: "root".to_owned(),
            revision: u64::MAX,
        };
        let (index, payload) = (
            Index(self.log.len() as u64 + 1),
            encode_command_of(root, request).unwrap(),
        );
        self.log.push((
            GROUP,
            Entry {
                index,
                term: Term(self.term),
                kind: EntryKind::Normal,
                payload,
            },
        ));
        self.machine
            .apply(&self.log[self.log.len() - 1..])
            .unwrap()
            .remove(0)
            .unwrap();
        self.tick();
    }

    fn put_with(&mut self, key: &str, value: Vec<u8>, lease: i64) {
        self.apply(Request::Put(PutRequest {
            key: key.to_owned().into(),
            value: value.into(),
            lease,
            ..PutRequest::default()
        }));
    }

    fn put(&mut self, key: &str) {
        self.put_with(key, b"value".to_vec(), 0);
    }

    fn grant(&mut self, id: i64, ttl: i64) {
        self.apply(Request::LeaseGrant(LeaseGrantRequest { ttl, id }));
    }

    fn revoke(&mut self, id: i64) {
        self.apply(Request::LeaseRevoke(LeaseRevokeRequest { id }));
    }

    fn compact(&mut self, revision: i64) {
        self.apply(Request::Compact(CompactionRequest {
            revision,
            physical: false,
        }));
    }

    fn cut(&mut self) -> (Option<Position>, Shipment) {
        self.tick();
        let (timeline, position) = (
            self.timeline(),
            self.archive.position(self.timeline()).unwrap(),
        );
        let cut = self
            .machine
            .cut(
                GROUP,
                position.map(|position| position.revision),
                Streams::SliceAndBase,
            )
            .unwrap();
        let marks = self.marks.up_to(cut.end().0);
        (
            position.filter(|_| cut.after().is_some()),
            Shipment {
                timeline,
                cut,
                time: self.now,
                marks,
                is_thinned: self.marks.is_thinned(),
                lacks_base: false,
                bytes: 0,
            },
        )
    }

    fn upload(&self, (mut position, shipment): (Option<Position>, Shipment), streams: Streams) {
        if let Some(position) = &mut position {
            self.archive.put_slice(position, &shipment).unwrap();
        }
        if position.is_none() || streams == Streams::SliceAndBase {
            self.archive.put_base(&shipment).unwrap();
        }
    }

    fn ship(&mut self, streams: Streams) {
        let cut = self.cut();
        self.upload(cut, streams);
        self.marks.on_shipped(self.now, self.revision());
    }

    fn objects(&self) -> Vec<Listed> {
        self.archive.pieces(GROUP.0).unwrap()
    }

    fn file(&self, name: impl Name) -> PathBuf {
        self.dir.path().join("bucket").join(self.archive.path(name))
    }

    fn set_stored(&self, name: impl Name, time: Time) {
        File::open(self.file(name))
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(time.0))
            .unwrap();
    }

    /// Gives the bucket the test's clock.
    fn backdate(&mut self) {
        for object in self.objects() {
            self.set_stored(object.name, object.name.time);
        }
        let (bucket, closer) = open(self.dir.path().join("bucket"), self.dir.path().join("key"));
        (self.archive.bucket, self.closer) = (bucket, Some(closer));
    }

    fn plan(&self, point: Point) -> Result<Plan, Error> {
        self.archive.plan(GROUP.0, &self.objects(), point)
    }

    /// Imports a point as [`COPY`], through a file of etcd. Returns its keys.
    fn import(&self, plan: &Plan) -> Result<Vec<KeyValue>, Error> {
        self.load(plan).map(|()| self.keys(COPY))
    }

    fn load(&self, plan: &Plan) -> Result<(), Error> {
        let (mut file, mut state) = (Vec::new(), Memory::default());
        self.archive
            .fetch(plan, &AtomicU64::new(0))?
            .write_to(&mut file)
            .unwrap();
        import(
            (Cursor::new(&file), file.len() as u64 - 32),
            [0; 32],
            multiraft_kv::backup::Bump::default(),
            None,
            &mut state,
        )
        .unwrap();
        state.0.set_position(0);
        self.machine.remove_group(COPY).unwrap();
        self.machine
            .restore_group(COPY, BEGINNING.0, BEGINNING.1, &mut state)
            .unwrap();
        assert_eq!(self.machine.revision(COPY).unwrap(), plan.moment.revision);
        Ok(())
    }

    fn restore(&self, point: Point) -> Result<Vec<KeyValue>, Error> {
        self.import(&self.plan(point)?)
    }

    fn keys(&self, group: GroupId) -> Vec<KeyValue> {
        let all = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            ..RangeRequest::default()
        };
        self.machine.range(group, &all).unwrap().kvs
    }

    /// The ids and TTLs of the leases of [`COPY`].
    fn leases(&self) -> Vec<(i64, i64)> {
        let mut leases: Vec<_> = self
            .machine
            .largest_leases(COPY, 100)
            .unwrap()
            .into_iter()
            .map(|(_, id, ttl)| (id, ttl))
            .collect();
        leases.sort_unstable();
        leases
    }

    fn problems(&self, extent: Extent) -> String {
        let verdict = self
            .archive
            .verify(
                GROUP.0,
                extent,
                &self.archive.heartbeats().unwrap(),
                &AtomicU64::new(0),
            )
            .unwrap();
        verdict.errors.iter().map(ToString::to_string).collect()
    }
}

#[derive(Default)]
struct Memory(Cursor<Vec<u8>>);

impl Write for Memory {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Memory {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl SnapshotOut for Memory {
    fn begin_file(&mut self, _: &str) -> io::Result<()> {
        unreachable!("a state has no files")
    }
}

impl SnapshotIn for Memory {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        Ok(None)
    }
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    rand::fill(&mut noise[..]);
    noise
}
