//! Volumes as folders. A mounted volume is its node's data directory, and the others lie beside it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::contents::Contents;
use crate::{Cluster, Problem};

/// A volume that is not mounted.
#[derive(Debug)]
pub struct Volume {
    pub node: u32,
    /// A copy has the lineage of its source. An empty volume begins a new one.
    lineage: u32,
    /// It names the folder.
    number: u32,
}

pub struct Shelf<'a> {
    cluster: &'a Cluster,
    dir: &'a Path,
    /// The lineage of each node's mounted volume.
    mounted: BTreeMap<u32, u32>,
    last_number: u32,
}

impl<'a> Shelf<'a> {
    pub fn new(cluster: &'a Cluster, dir: &'a Path) -> Self {
        Self {
            cluster,
            dir,
            mounted: cluster.plan.nodes().map(|node| (node, node)).collect(),
            last_number: cluster.plan.members,
        }
    }

    pub fn empty(&mut self, node: u32) -> io::Result<Volume> {
        let volume = self.label(node, self.last_number + 1);
        fs::create_dir(self.path(&volume))?;
        Ok(volume)
    }

    /// Copies the volumes of these nodes at one instant, as a storage system's snapshot does.
    pub fn copy_mounted(&mut self, nodes: &[u32]) -> io::Result<Vec<Volume>> {
        let cluster = self.cluster;
        let nodes = nodes.iter().map(|&node| cluster.node(node));
        for node in nodes.clone() {
            node.process.freeze()?;
        }
        let mut copies = Vec::new();
        for node in nodes.clone() {
            let copy = self.label(node.id, self.mounted[&node.id]);
            copy_tree(&node.data_dir, &self.path(&copy))?;
            copies.push(copy);
        }
        for node in nodes {
            node.process.resume();
        }
        Ok(copies)
    }

    /// Returns the former volume of the node, which must be down.
    #[expect(clippy::needless_pass_by_value, reason = "a volume is mounted once")]
    pub fn mount(&mut self, volume: Volume) -> io::Result<Volume> {
        let former = self.label(volume.node, self.mounted[&volume.node]);
        let data_dir = &self.cluster.node(volume.node).data_dir;
        fs::rename(data_dir, self.path(&former))?;
        fs::rename(self.path(&volume), data_dir)?;
        self.mounted.insert(volume.node, volume.lineage);
        self.cluster.note(format!("{volume:?} replaces {former:?}"));
        Ok(former)
    }

    /// The contents of all mounted volumes at one instant, by node.
    pub fn read_mounted(&mut self) -> Result<BTreeMap<u32, Contents>, Problem> {
        let nodes: Vec<u32> = self.cluster.plan.nodes().collect();
        let copies = self.copy_mounted(&nodes)?;
        copies
            .iter()
            .map(|it| Ok((it.node, self.read_and_delete(it)?)))
            .collect()
    }

    /// Reads a copy, because the opening of a store changes it.
    pub fn read(&mut self, volume: &Volume) -> Result<Contents, Problem> {
        let copy = self.label(volume.node, volume.lineage);
        copy_tree(&self.path(volume), &self.path(&copy))?;
        self.read_and_delete(&copy)
    }

    fn read_and_delete(&self, copy: &Volume) -> Result<Contents, Problem> {
        let contents = Contents::read(&self.path(copy), copy.lineage)
            .map_err(|it| Problem(format!("{copy:?} is unreadable: {}", it.0)))?;
        fs::remove_dir_all(self.path(copy))?;
        Ok(contents)
    }

    fn label(&mut self, node: u32, lineage: u32) -> Volume {
        self.last_number += 1;
        Volume {
            node,
            lineage,
            number: self.last_number,
        }
    }

    fn path(&self, volume: &Volume) -> PathBuf {
        self.dir.join(format!("volume-{}", volume.number))
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy_tree(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}
