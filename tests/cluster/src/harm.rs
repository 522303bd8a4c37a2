//! The effects of faults. Each runner draws its own faults, and inflicts them through this list.

use std::time::Duration;

use multiraft_tests_harness::Direction;

use super::files::{self, FileFault};
use super::node::Node;
use super::{Cluster, Problem};

/// A limit of open files that every node has reached.
const FEW_FILES: u64 = 4;

/// A condition of links, or of the node with this number.
#[derive(Debug, Clone)]
pub enum Harm {
    /// Nothing passes.
    Cut(Vec<Direction>),
    /// Open connections break, and new ones are closed at once.
    Refuse(Vec<Direction>),
    /// This many bytes pass in a second.
    Throttle(Vec<Direction>, u64),
    Delay(Vec<Direction>, Duration),
    /// SIGSTOP, and SIGCONT at the end.
    Pause(u32),
    /// SIGKILL, and a restart at the end.
    Kill(u32),
    /// The node needs a small disk. A repeated beginning takes what the node has freed.
    FullDisk(u32),
    /// The node needs the library of `campaign/machine.c`.
    Files(u32, FileFault),
    /// A foreign file leaves this many free bytes, scaled to the node's volume. A repeated beginning takes what the node has freed.
    Shrink(u32, u64),
    /// The node can open no file and no connection.
    NoFiles(u32),
}

impl Harm {
    /// The links that it disturbs.
    pub fn links(&self) -> Option<&[Direction]> {
        match self {
            Self::Cut(links)
            | Self::Refuse(links)
            | Self::Throttle(links, _)
            | Self::Delay(links, _) => Some(links),
            Self::Pause(_)
            | Self::Kill(_)
            | Self::FullDisk(_)
            | Self::Files(..)
            | Self::Shrink(..)
            | Self::NoFiles(_) => None,
        }
    }

    /// Returns false if a signal found no process. Such a harm needs no end.
    pub fn begin(&self, cluster: &Cluster) -> Result<bool, Problem> {
        match *self {
            Self::Cut(ref links) => cluster.network.cut(links),
            Self::Refuse(ref links) => cluster.network.refuse(links),
            Self::Throttle(ref links, rate) => cluster.network.limit(links, Some(rate)),
            Self::Delay(ref links, delay) => cluster.network.delay(links, delay),
            Self::Pause(node) => return Ok(cluster.node(node).process.pause()),
            Self::Kill(node) => return Ok(cluster.node(node).process.kill()),
            Self::FullDisk(node) => cluster.disks[&node].fill()?,
            Self::Files(node, fault) => fault.begin(cluster.node(node))?,
            Self::Shrink(node, bytes) => cluster.disks[&node].occupy(bytes)?,
            Self::NoFiles(node) => limit_files(cluster.node(node), Some(FEW_FILES))?,
        }
        Ok(true)
    }

    pub fn end(&self, cluster: &Cluster) -> Result<(), Problem> {
        match *self {
            Self::Cut(ref links) => cluster.network.mend(links),
            Self::Refuse(ref links) => cluster.network.admit(links),
            Self::Throttle(ref links, _) => cluster.network.limit(links, None),
            Self::Delay(ref links, _) => cluster.network.delay(links, Duration::ZERO),
            Self::Pause(node) => _ = cluster.node(node).process.resume(),
            Self::Kill(node) => cluster.node(node).start()?,
            Self::FullDisk(node) | Self::Shrink(node, _) => cluster.disks[&node].free()?,
            Self::Files(node, _) => files::mend(cluster.node(node))?,
            Self::NoFiles(node) => limit_files(cluster.node(node), None)?,
        }
        Ok(())
    }
}

impl Cluster {
    /// The directed links that are chosen.
    pub fn links(&self, is_chosen: impl Fn(u32, u32) -> bool) -> Vec<Direction> {
        let nodes = || self.nodes.keys().copied();
        let all = nodes().flat_map(|from| nodes().map(move |to| (from, to)));
        all.filter(|&(from, to)| from != to && is_chosen(from, to))
            .collect()
    }
}

/// Sets the soft limit of a node's open files; `None`: to the hard limit.
#[cfg(target_os = "linux")]
fn limit_files(node: &Node, files: Option<u64>) -> Result<(), Problem> {
    use rustix::process::{Resource, getrlimit, prlimit};
    let pid = node
        .process
        .pid()
        .ok_or_else(|| Problem("the node does not run".to_owned()))?;
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = files.or(limit.maximum);
    prlimit(Some(pid), Resource::Nofile, limit)?;
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn limit_files(node: &Node, _: Option<u64>) -> Result<(), Problem> {
    Err(Problem(format!(
        "only Linux can limit process {:?}",
        node.process.pid()
    )))
}
