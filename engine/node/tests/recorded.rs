//! The data directories of embedded nodes open, as each release has recorded them in `tests/releases`.
//!
//! `recorded/recorder.rs` shows what they hold.

mod services;

use std::path::{Path, PathBuf};

use lzma_rust2::XzReader;
use multiraft::MemberRole::{self, Learner, Voter, Witness};
use multiraft::{Node, SessionError};

use self::services::{
    GROUPS, Memory, NODES, SESSIONS_FILE, Service, Store, WITH_LEARNER, WITH_VOTER, WITH_WITNESS,
};
use crate::support::{until, until_ok};

fn archives() -> Vec<PathBuf> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases");
    let sets = std::fs::read_dir(releases).unwrap();
    let archives = sets.map(|set| set.unwrap().path().join("embedded.tar.xz"));
    let archives: Vec<_> = archives.filter(|archive| archive.exists()).collect();
    assert!(!archives.is_empty());
    archives
}

fn members_of(group: u32) -> &'static [(u32, MemberRole)] {
    match group {
        WITH_VOTER => &[(1, Voter), (2, Voter), (4, Voter)],
        WITH_LEARNER => &[(1, Voter), (2, Voter), (3, Voter), (4, Learner)],
        WITH_WITNESS => &[(1, Voter), (2, Voter), (4, Witness)],
        _ => unreachable!(),
    }
}

/// The running nodes of a recording.
///
/// Their addresses are fixed, and another run of this test may have them. Node 1 starts first and stops last, so that its port
/// serves as a lock.
struct Nodes<S: Service>(Vec<Node<S>>);

impl<S: Service> Drop for Nodes<S> {
    fn drop(&mut self) {
        while self.0.pop().is_some() {}
    }
}

impl<S: Service> Nodes<S> {
    async fn start(root: &Path) -> Self {
        let mut nodes = Self(Vec::new());
        for id in NODES {
            let start = async || {
                let (builder, machine) = S::prepare(root, id);
                builder.start(machine).await
            };
            nodes.0.push(until_ok(start).await);
        }
        nodes
    }

    /// Checks a group's members and its text at each node.
    async fn assert_state(&self, group: u32, text: &str) {
        let members = members_of(group).iter();
        let want: Vec<_> = members
            .map(|&(id, role)| (id, role, S::address(id)))
            .collect();
        for (id, node) in NODES.into_iter().zip(&self.0) {
            let Some((_, role, _)) = want.iter().find(|(member, ..)| *member == id) else {
                assert_eq!(node.status(group).await, None, "node {id} has left");
                continue;
            };
            if *role != Witness {
                let found = until_ok(async || S::text(node, group).await).await;
                assert_eq!(found, text.as_bytes(), "group {group} at node {id}");
            }
            // A witness serves no read, after which it would have applied the last change.
            until(async || {
                let members = node.status(group).await.unwrap().members.into_iter();
                let found = members.map(|member| (member.id, member.role, member.address));
                found.eq(want.iter().cloned())
            })
            .await;
            assert_eq!(node.status(group).await.unwrap().failure, None);
        }
    }

    /// Sends a session's command, and returns its output. Returns `None` if the session has already applied a later command.
    async fn append(
        &self,
        group: u32,
        (session, sequence): (u64, u64),
        suffix: &str,
    ) -> Option<String> {
        let command = S::append(suffix);
        until_ok(async || {
            match self.0[1]
                .propose_once(group, session, sequence, &command)
                .await
            {
                Ok(output) => Ok(Some(String::from_utf8(output).unwrap())),
                Err(SessionError::Outdated) => Ok(None),
                Err(SessionError::Forgotten) => panic!("group {group} has lost session {session}"),
                Err(error) => Err(error),
            }
        })
        .await
    }
}

async fn check<S: Service>(archive: &Path) {
    let root = tempfile::tempdir().unwrap();
    let packed = std::fs::read(archive).unwrap();
    let mut unpacking = tar::Archive::new(XzReader::new(packed.as_slice(), false));
    unpacking.unpack(root.path()).unwrap();
    let sessions =
        std::fs::read_to_string(root.path().join(S::FOLDER).join(SESSIONS_FILE)).unwrap();
    let sessions: Vec<u64> = sessions
        .split_whitespace()
        .map(|id| id.parse().unwrap())
        .collect();
    let (sessions, _) = sessions.as_chunks();
    assert_eq!(sessions.len(), GROUPS.len());

    // The second start opens what the first one has added, and repeats its command.
    for text in ["abcdef", "abcdefg"] {
        let nodes = Nodes::<S>::start(root.path()).await;
        for (group, &[before, across, after]) in GROUPS.into_iter().zip(sessions) {
            nodes.assert_state(group, text).await;
            for (command, suffix, output) in [((before, 2), "b", "2"), ((after, 1), "e", "5")] {
                let repeated = nodes.append(group, command, suffix).await;
                assert_eq!(repeated.as_deref(), Some(output), "group {group}");
            }
            assert_eq!(nodes.append(group, (before, 1), "a").await, None);
            let repeated = nodes.append(group, (across, 2), "d").await;
            assert_eq!(repeated.as_deref(), (text == "abcdef").then_some("4"));
            nodes.assert_state(group, text).await;

            let next = nodes.append(group, (across, 3), "g").await;
            assert_eq!(next.as_deref(), Some("7"));
            let new = until_ok(async || nodes.0[0].begin_session(group).await).await;
            assert!(
                ![before, across, after].contains(&new),
                "the id {new} is used again"
            );
            nodes.assert_state(group, "abcdefg").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_in_memory_keeps_its_members_and_sessions() {
    for archive in archives() {
        check::<Memory>(&archive).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_with_its_own_storage_keeps_its_members_and_sessions() {
    for archive in archives() {
        check::<Store>(&archive).await;
    }
}
