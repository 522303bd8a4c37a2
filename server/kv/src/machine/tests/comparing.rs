//! Replicas of a group compare what they have: who differs is found, and nobody else is suspected.

use std::time::Duration;

use multiraft_engine::snapshot::SnapshotView;
use multiraft_engine::state_machine::StateMachine;
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::{AlarmRequest, AlarmType, LeaseGrantRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::broadcast::Receiver;

use super::restore::{restore, state_of};
use super::*;
use crate::compare::{Attendance, Comparisons, Decision};
use crate::rows::{decode_change, encode_change, revision_key};
use crate::snapshot::tests::{Memory, Source};
use crate::snapshot::{Reader, Writer};

/// Those who are away get no time to come back.
fn comparisons(member: u64) -> Comparisons {
    Comparisons::new(member, Duration::ZERO)
}

struct Member {
    id: u64,
    machine: Arc<KvMachine>,
    checks: Receiver<AppliedCheck>,
    comparisons: Comparisons,
    dir: tempfile::TempDir,
}

impl Member {
    fn new(id: u64) -> Self {
        Self::start(id, tempfile::tempdir().unwrap())
    }

    fn start(id: u64, dir: tempfile::TempDir) -> Self {
        let config = KvConfig {
            member: id,
            ..KvConfig::default()
        };
        let machine = KvMachine::open(dir.path(), config).unwrap();
        Self {
            id,
            checks: machine.checks(),
            comparisons: comparisons(id),
            machine,
            dir,
        }
    }

    fn decide(&mut self, voters: &BTreeSet<u64>) -> Option<Decision> {
        let applied = self.checks.try_recv().ok()?;
        self.comparisons.record_check(&applied);
        let alarmed = self.machine.corrupt_members(GROUP).unwrap();
        Some(self.comparisons.decide(GROUP, voters, &alarmed))
    }

    /// The member has another value in a change than was written, and a digest that fits it.
    fn damage(&self, main: i64) {
        let state = state_of(&self.machine, GROUP);
        let mut source = Source::new(&state);
        let mut reader = Reader::open(&mut source).unwrap();
        let (mut out, state) = (Memory::default(), reader.state());
        let mut writer = Writer::begin(&mut out, state).unwrap();
        let rotten = revision_key(Revision { main, sub: 0 });
        while let Some(row) = reader.next().unwrap() {
            let mut value = Bytes::copy_from_slice(row.value);
            if row.key == rotten {
                let (previous, mut kv) = decode_change(&value).unwrap();
                kv.value = "rotten".into();
                value = encode_change(previous, &kv);
            }
            writer.put(row.kind, row.key, &value).unwrap();
        }
        writer.end().unwrap();
        restore(&self.machine, GROUP, state.applied, Source::new(&out.0)).unwrap();
    }
}

/// Replicas that all apply one log.
struct Replicas {
    /// With those that are away.
    voters: u32,
    log: Bench,
    members: Vec<Member>,
}

impl Replicas {
    fn new(count: u64) -> Self {
        Self {
            voters: u32::try_from(count).unwrap(),
            log: Bench::new(),
            members: (1..=count).map(Member::new).collect(),
        }
    }

    fn propose(&mut self, request: Request) {
        let entry = self.log.request_entry(request);
        for member in &self.members {
            let outcomes = member.machine.apply(std::slice::from_ref(&entry)).unwrap();
            assert!(outcomes[0].is_ok(), "{outcomes:?}");
        }
    }

    fn alarm(&mut self, member_id: u64, action: AlarmAction) {
        self.propose(Request::Alarm(AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Corrupt.into(),
        }));
    }

    /// All that the members say and do about the checks so far.
    fn settle(&mut self) {
        let mut at = 0;
        let mut idle = 0;
        let voters: BTreeSet<u64> = (1..=u64::from(self.voters)).collect();
        while idle < self.members.len() {
            idle += 1;
            let member = &mut self.members[at];
            let id = member.id;
            if let Some(decision) = member.decide(&voters) {
                idle = 0;
                match decision {
                    Decision::Nothing => {}
                    Decision::Say(check) => self.propose(Request::Check(check)),
                    Decision::Raise | Decision::Yield => self.alarm(id, AlarmAction::Activate),
                    Decision::End => self.alarm(id, AlarmAction::Deactivate),
                }
            }
            at = (at + 1) % self.members.len();
        }
    }

    /// An operator has a member join anew: a peer sends its state.
    fn replace(&mut self, at: usize) {
        let peer = &self.members[(at + 1) % self.members.len()];
        let mut state = Memory::default();
        let mut view = peer.machine.snapshot_group(GROUP).unwrap();
        view.write_to(&mut state).unwrap();
        let (member, state) = (&self.members[at], state.0);
        restore(&member.machine, GROUP, self.log.last(), Source::new(&state)).unwrap();
    }

    fn attendance(&self) -> Attendance {
        Attendance {
            voters: self.voters,
            connected: u32::try_from(self.members.len()).unwrap(),
        }
    }

    /// A member leads and compares digests, if the group is due. Gives the number of entries that it took.
    fn compare_if_due(&mut self, leader: usize) -> usize {
        let before = self.log.log.len();
        if self.members[leader].machine.uncompared() == [GROUP] {
            self.compare(leader);
        }
        self.log.log.len() - before
    }

    /// A member leads and compares digests.
    fn compare(&mut self, leader: usize) {
        let check = self.members[leader].comparisons.begin(self.attendance());
        self.propose(Request::Check(check));
        self.settle();
    }

    /// The members with the alarm, as all of them know.
    fn alarms(&self) -> Vec<u64> {
        let alarms = |member: &Member| member.machine.corrupt_members(GROUP).unwrap();
        let known = alarms(&self.members[0]);
        for member in &self.members {
            assert_eq!(alarms(member), known);
        }
        known.into_iter().collect()
    }

    fn is_refused(&self, at: usize) -> bool {
        match self.members[at].machine.range(GROUP, &range("a", "")) {
            Ok(_) => false,
            Err(KvError::Refused(Refusal::Corrupt)) => true,
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn equal_members_are_never_suspected() {
    let mut group = Replicas::new(3);
    let mut random = StdRng::seed_from_u64(7);
    for step in 0..600 {
        let key = ["a", "b", "c", "d", "e"][random.random_range(0..5)];
        group.propose(match random.random_range(0..10) {
            0..7 => Request::Put(put(key, "value")),
            7 | 8 => Request::DeleteRange(delete(key, ["", "d"][random.random_range(0..2)])),
            _ => Request::Compact(CompactionRequest {
                revision: group.members[0].machine.revision(GROUP).unwrap()
                    - random.random_range(0..20),
                physical: false,
            }),
        });
        let at = random.random_range(0..3);
        match random.random_range(0..30) {
            0 => {
                let Member {
                    id, machine, dir, ..
                } = group.members.remove(at);
                drop(machine);
                let member = Member::start(id, dir);
                let applied = usize::try_from(member.machine.applied(GROUP).unwrap().0).unwrap();
                member.machine.apply(&group.log.log[applied..]).unwrap();
                group.members.insert(at, member);
            }
            1 => group.replace(at),
            2 => group.members[at].machine.flush().unwrap(),
            3 => settle(&group.members[at].machine),
            _ => {}
        }
        if step % 3 == 0 {
            group.compare(at);
            assert!(group.members[at].comparisons.differing().next().is_none());
            assert_eq!(group.alarms(), [0_u64; 0]);
        }
    }
}

#[test]
fn equal_digests_raise_no_alarm_and_an_idle_group_gets_no_entry() {
    let mut group = Replicas::new(3);
    let mut random = StdRng::seed_from_u64(11);
    for step in 0..200 {
        let key = ["a", "b", "c"][random.random_range(0..3)];
        group.propose(Request::Put(put(key, "value")));
        let revision = group.members[0].machine.revision(GROUP).unwrap();
        group.propose(match random.random_range(0..4) {
            0 => Request::DeleteRange(delete("a", "c")),
            1 => Request::LeaseGrant(LeaseGrantRequest { id: step, ttl: 60 }),
            _ => Request::Compact(CompactionRequest {
                revision: revision - random.random_range(0..3),
                physical: false,
            }),
        });
        let at = random.random_range(0..3);
        match random.random_range(0..10) {
            0 => group.replace(at),
            1..4 => settle(&group.members[at].machine),
            _ => {}
        }
        let leader = (at + 1) % 3;
        assert_eq!(group.compare_if_due(leader), 2, "step {step}");
        assert_eq!(group.compare_if_due(at), 0, "step {step}");
    }
}

#[test]
fn a_member_with_another_digest_serves_no_read_watch_or_snapshot_until_it_joins_anew() {
    for (leader, rotten) in [(0, 2), (1, 1)] {
        let mut group = Replicas::new(3);
        group.propose(Request::Put(put("a", "overwritten")));
        group.members[rotten].damage(2);
        group.propose(Request::Put(put("a", "new")));
        group.compare_if_due(leader);
        assert_eq!(group.alarms(), [group.members[rotten].id]);
        for (at, member) in group.members.iter().enumerate() {
            let machine = &member.machine;
            let mut snapshot = StateMachine::snapshot(&**machine, GROUP).unwrap();
            let served = [
                !group.is_refused(at),
                machine.changes(GROUP, 2, 1000).is_ok(),
                machine.changes_now(GROUP, 4).is_some() || machine.changes(GROUP, 4, 1).is_ok(),
                snapshot.write_to(&mut Memory::default()).is_ok(),
            ];
            assert_eq!(served, [at != rotten; 4]);
        }
        group.replace(rotten);
        group.compare_if_due(leader);
        assert_eq!(group.alarms(), [0_u64; 0]);
    }
}

#[test]
fn a_stored_check_of_a_range_of_revisions_applies_and_has_no_effect() {
    let mut group = Replicas::new(1);
    group.propose(Request::Put(put("a", "1")));
    let member = &mut group.members[0];
    // Member 2 of 3 begins a comparison of the revisions 1 to 2 with its hash, 9. Member 3 then reports the hash 8.
    for payload in [
        &b"\x5a\x0e\x10\x02\x18\x03\x20\x01\x28\x02\x38\x09\x40\x01\x48\x03"[..],
        b"\x5a\x10\x08\x02\x10\x03\x18\x03\x20\x01\x28\x02\x38\x08\x40\x01\x48\x03",
    ] {
        let entry = group.log.entry(EntryKind::Normal, Bytes::from(payload));
        let outcomes = member.machine.apply(&[entry]).unwrap();
        assert!(outcomes[0].as_ref().unwrap().result.is_ok());
    }
    assert_eq!(member.machine.applied(GROUP).unwrap(), group.log.last());
    assert!(member.checks.try_recv().is_err());
    assert_eq!(member.machine.uncompared(), [GROUP]);
}

#[test]
fn a_member_with_a_rotten_value_is_found_and_refused_until_it_joins_anew() {
    for (leader, rotten) in [(0, 2), (1, 1)] {
        let mut group = Replicas::new(3);
        for value in ["1", "2", "3", "4"].repeat(10) {
            group.propose(Request::Put(put("a", value)));
            group.propose(Request::Put(put("b", value)));
        }
        group.propose(Request::Compact(CompactionRequest {
            revision: 40,
            physical: false,
        }));
        group.members[rotten].damage(50);
        group.compare(leader);
        let id = group.members[rotten].id;
        assert_eq!(group.alarms(), [id]);
        for at in 0..3 {
            assert_eq!(group.is_refused(at), at == rotten);
        }
        group.replace(rotten);
        // It is believed when they agree.
        group.compare(leader);
        assert_eq!(group.alarms(), [0_u64; 0]);
        assert!(!group.is_refused(rotten));
        group.compare(leader);
        assert_eq!(group.alarms(), [0_u64; 0]);
    }
}

#[test]
fn where_nobody_knows_who_is_right_all_are_refused_until_they_agree() {
    let mut group = Replicas::new(2);
    group.propose(Request::Put(put("a", "1")));
    group.members[1].damage(2);
    group.compare(0);
    assert_eq!(group.alarms(), [1, 2]);
    assert!(group.is_refused(0) && group.is_refused(1));
    // The alarm is kept, and comes again while they differ.
    let Replicas {
        voters,
        log,
        members,
        ..
    } = group;
    let restart = |member: Member| {
        member.machine.flush().unwrap();
        let Member {
            id, machine, dir, ..
        } = member;
        drop(machine);
        Member::start(id, dir)
    };
    let mut group = Replicas {
        voters,
        log,
        members: members.into_iter().map(restart).collect(),
    };
    assert_eq!(group.alarms(), [1, 2]);
    group.alarm(1, AlarmAction::Deactivate);
    group.alarm(2, AlarmAction::Deactivate);
    assert!(!group.is_refused(0));
    group.compare(0);
    assert_eq!(group.alarms(), [1, 2]);
    // An operator has the second one join anew.
    group.replace(1);
    group.compare(0);
    assert_eq!(group.alarms(), [0_u64; 0]);
}

#[test]
fn a_member_that_comes_back_decides_who_is_right() {
    let mut group = Replicas::new(3);
    group.propose(Request::Put(put("a", "1")));
    group.members[1].damage(2);
    let away = group.members.pop().unwrap();
    let before = group.log.log.len();
    group.compare(0);
    assert_eq!(group.alarms(), [1, 2]);

    away.machine.apply(&group.log.log[before..]).unwrap();
    group.members.push(away);
    group.compare(0);
    assert_eq!(group.alarms(), [2]);
    group.replace(1);
    group.compare(0);
    assert_eq!(group.alarms(), [0_u64; 0]);
}

/// It may have its data from the very member that is rotten.
#[test]
fn an_observer_does_not_decide_who_is_right() {
    let mut group = Replicas::new(3);
    group.voters = 2;
    group.propose(Request::Put(put("a", "1")));
    group.members[0].damage(2);
    group.members[2].damage(2);
    group.compare(0);
    assert_eq!(group.alarms(), [1, 2, 3]);
    group.replace(0);
    group.compare(0);
    assert_eq!(group.alarms(), [3]);
}
