//! Tables of what the records in a bucket say of tenants and of other clusters.

use multiraft_proto::cluster::group_record::State::{self, Active, Creating, Deleted, Purged};
use multiraft_proto::cluster::{GroupRecord, Records};
use multiraft_server_cluster::directory_group;

use super::*;
use crate::heartbeat::Heartbeat;
use crate::name::{HeartbeatName, RecordsName};
use crate::tenants::Tenants;

/// A bucket whose objects have chosen times.
pub struct Clusters {
    bucket: Arc<Bucket>,
    _closer: Closer,
    dir: tempfile::TempDir,
}

impl Clusters {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        keys::generate(&dir.path().join("key")).unwrap();
        let (bucket, closer) = open(dir.path().join("bucket"), dir.path().join("key"));
        Self {
            bucket,
            _closer: closer,
            dir,
        }
    }

    pub fn access(&self) -> Access {
        Access {
            location: Location::Directory(self.dir.path().join("bucket")),
            key_file: self.dir.path().join("key"),
            allows_instance_credentials: false,
        }
    }

    fn archive(&self, directory: u64) -> Archive {
        let bucket = Arc::clone(&self.bucket);
        let archive = Archive { bucket, directory };
        archive.create().unwrap();
        archive
    }

    /// The two copies have the times `revision` and `revision + 1`. The result has their files.
    pub fn record(&self, directory: u64, revision: u64, groups: &[GroupRecord]) -> [PathBuf; 2] {
        let archive = self.archive(directory);
        let records = Records {
            groups: groups.to_vec(),
            ..Records::default()
        };
        [revision, revision + 1].map(|time| {
            let name = RecordsName {
                position: ((1, revision), 1),
                time: Time(time),
            };
            archive.put_message(name, &records).unwrap();
            self.dir.path().join("bucket").join(archive.path(name))
        })
    }

    fn beat(&self, directory: u64, heartbeat: &Heartbeat) {
        let name = HeartbeatName {
            node: 1,
            slot: true,
        };
        self.archive(directory)
            .put_message(name, heartbeat)
            .unwrap();
    }

    pub fn tenants(&self, directory: u64) -> Tenants {
        Tenants::read(self.archive(directory)).unwrap()
    }
}

/// A group of a tenant that directory 1 has created.
pub fn group(group_id: u32, tenant_id: u32, state: State) -> GroupRecord {
    GroupRecord {
        group_id,
        tenant_id,
        tenant_directory_id: 1,
        state: state.into(),
        ..GroupRecord::default()
    }
}

#[test]
fn each_time_has_its_served_tenants_whichever_copy_is_damaged() {
    let (clusters, mut files) = (Clusters::new(), Vec::new());
    let import = GroupRecord {
        name: "restoring-9".to_owned(),
        predecessor: 1,
        ..group(9, 9, Active)
    };
    let history = [
        (10, [Active, Creating], &[1][..]),
        (20, [Active, Active], &[1, 2]),
        (30, [Deleted, Active], &[2]),
        (40, [Purged, Deleted], &[]),
    ];
    for (time, [first, second], _) in history {
        let directory = group(directory_group(1), 0, Active);
        let groups = [
            group(2, 2, second),
            group(1, 1, first),
            import.clone(),
            directory,
        ];
        files.extend(clusters.record(1, time, &groups));
    }
    for file in files {
        let good = std::fs::read(&file).unwrap();
        std::fs::write(&file, &good[..good.len() - 1]).unwrap();
        let tenants = clusters.tenants(1);
        for time in history.iter().flat_map(|it| it.0 - 1..=it.0 + 1) {
            let live = tenants.live_at(Some(Time(time))).unwrap();
            let ids = live.map(|live| live.iter().map(|it| it.group_id).collect::<Vec<_>>());
            let want = history.iter().rfind(|it| it.0 <= time).map(|it| it.2);
            assert_eq!(ids.as_deref(), want, "{time} {file:?}");
        }
        std::fs::write(&file, good).unwrap();
    }
}

#[test]
fn a_tenant_is_purged_only_with_all_its_groups() {
    let clusters = Clusters::new();
    let cases = [
        (&[][..], false),
        (&[Active], false),
        (&[Deleted], false),
        (&[Purged], true),
        (&[Purged, Active], false),
        (&[Deleted, Purged], false),
        (&[Purged, Purged], true),
    ];
    for (directory, (states, want)) in (1..).zip(cases) {
        let groups: Vec<_> = (7..)
            .zip(states)
            .map(|(id, it)| group(id, 7, *it))
            .collect();
        clusters.record(directory, 10, &groups);
        let tenants = clusters.tenants(directory);
        assert_eq!(tenants.is_purged((1, 7)), want, "{states:?}");
        assert!(!tenants.is_purged((2, 7)), "{states:?}");
    }
}

#[test]
fn a_successor_outlives_its_source_and_a_drill_does_not() {
    let clusters = Clusters::new();
    for (directory, time) in [(1, 1), (2, 10), (2, 20)] {
        clusters.record(directory, time, &[]);
    }
    // A heartbeat with an endless interval is never overdue.
    let (running, stopped) = (u64::MAX, 1);
    for case @ (millis, interval_millis, want) in [
        (9, running, true),
        (10, running, false),
        (20, running, false),
        (9, stopped, true),
        (20, stopped, true),
        (21, stopped, false),
    ] {
        clusters.beat(
            1,
            &Heartbeat {
                millis,
                interval_millis,
                ..Heartbeat::default()
            },
        );
        let source = clusters.tenants(1);
        let others = source.others().unwrap();
        let found: Vec<_> = others.iter().map(|it| it.has_outlived(&source)).collect();
        assert_eq!(found, [want], "{case:?}");
    }
}
