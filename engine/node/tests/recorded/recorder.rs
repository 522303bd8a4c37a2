//! Records the data directories of embedded nodes, which `tests/recorded.rs` opens. Run it once for each release, with that release's code:
//!
//! ```sh
//! cargo run -p multiraft --example record_release -- target/embedded
//! tar -C target/embedded -cJf tests/releases/VERSION/embedded.tar.xz .
//! ```
//! It uses only what the embedding guide documents, so that each release can build it.

mod services;

use std::path::Path;
use std::time::Duration;

use multiraft::machine::{GroupId, Index};
use multiraft::{MemberRole, Node};

use self::services::{
    GROUPS, Memory, NODES, SESSIONS_FILE, Service, Store, WITH_LEARNER, WITH_VOTER, WITH_WITNESS,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    let root = std::env::args().nth(1).ok_or("name a new folder")?;
    std::fs::create_dir(&root)?;
    record::<Memory>(root.as_ref()).await?;
    record::<Store>(root.as_ref()).await
}

/// Leaves the text `abcdef` in each group. The snapshots have `abc`, and the rest follows in the log.
async fn record<S: Service>(root: &Path) -> Result<()> {
    let mut nodes = Vec::new();
    for id in NODES {
        let (builder, machine) = S::prepare(root, id);
        nodes.push(builder.start(machine).await?);
    }
    let members = NODES.map(|id| (id, S::address(id)));
    for founder in &nodes[..3] {
        founder.create_all(GROUPS, members[..3].to_vec()).await?;
    }
    let mut sessions = Vec::new();
    for (group, role) in [
        (WITH_VOTER, MemberRole::Voter),
        (WITH_LEARNER, MemberRole::Learner),
        (WITH_WITNESS, MemberRole::Witness),
    ] {
        let append = async |session, sequence, suffix| {
            let proposal = nodes[0].propose_once(group, session, sequence, S::append(suffix));
            proposal.await
        };
        // The first session is used only before the snapshots, the second one before and after them, and the third one only after them.
        let before = nodes[0].begin_session(group).await?;
        let across = nodes[0].begin_session(group).await?;
        append(before, 1, "a").await?;
        append(before, 2, "b").await?;
        append(across, 1, "c").await?;
        nodes[3].join_as(group, role, members.clone()).await?;
        let with_data = if role == MemberRole::Witness {
            &nodes[..3]
        } else {
            &nodes[..]
        };
        let index = nodes[0].read_index(group).await?;
        for node in with_data {
            compact(node, group, index).await?;
        }
        append(across, 2, "d").await?;
        let after = nodes[0].begin_session(group).await?;
        append(after, 1, "e").await?;
        nodes[1].propose(group, S::append("f")).await?;
        assert_eq!(S::text(&nodes[0], group).await?, b"abcdef");
        sessions.push(format!("{before} {across} {after}\n"));
    }
    // These changes of the membership are only in the log.
    nodes[2].leave(WITH_VOTER).await?;
    nodes[2].leave(WITH_WITNESS).await?;
    std::fs::write(root.join(S::FOLDER).join(SESSIONS_FILE), sessions.concat())?;
    for node in &nodes {
        let stopped = node.shut_down().await;
        stopped.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Returns when a snapshot has replaced the node's log up to `index`.
async fn compact<S: Service>(node: &Node<S>, group: u32, index: Index) -> Result<()> {
    while node.status(group).await.ok_or("the group is gone")?.first <= index {
        node.host().make_snapshot(GroupId(group));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
