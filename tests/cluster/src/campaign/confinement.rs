//! The nodes' volumes and limits of memory.

use std::path::PathBuf;

use clap::Args;

use super::Campaign;
use crate::cgroup::MemoryCgroup;
use crate::disk::SmallDisk;
use crate::{Cluster, Problem};

/// The default confines nothing.
#[derive(Debug, Clone, Default, Args)]
pub struct Confinement {
    /// Sizes of the nodes' volumes in MiB, of which each history takes one. The flag without a value mounts none, and leaves
    /// out the faults of free space.
    #[arg(long, value_delimiter = ',', num_args = 0.., default_values_t = [256, 512, 8192])]
    volumes: Vec<u64>,
    /// Limits of the nodes' memory in MiB, which the nodes take in turn. The flag without a value sets none.
    #[arg(long, value_delimiter = ',', num_args = 0.., default_values_t = [256, 384])]
    memory_limits: Vec<u64>,
    /// The cgroup below which those of the nodes are created. Version 2 needs one with the memory controller and no processes.
    #[arg(long)]
    cgroup: Option<PathBuf>,
}

impl Confinement {
    pub fn has_volumes(&self) -> bool {
        !self.volumes.is_empty()
    }

    /// `None`: the nodes have no cgroups.
    pub fn highest_limit_bytes(&self) -> Option<u64> {
        self.memory_limits.iter().max().map(|mib| mib << 20)
    }

    /// Leaves out what this process may not set up, and returns the reasons.
    pub fn drop_impossible(&mut self) -> Vec<String> {
        let mut reasons = Vec::new();
        if let Some(mib) = self.volumes.first()
            && let Err(Problem(error)) = try_volume(mib << 20)
        {
            reasons.push(format!("no volume can be mounted or filled here: {error}"));
            self.volumes.clear();
        }
        if let Some(bytes) = self.highest_limit_bytes()
            && let Err(error) = MemoryCgroup::create(self.cgroup.as_deref(), bytes)
        {
            reasons.push(format!("no memory can be limited here: {error}"));
            self.memory_limits.clear();
        }
        reasons
    }

    /// Confines nodes that have not started yet.
    pub(super) fn apply(&self, cluster: &mut Cluster) -> Result<(), Problem> {
        let seed = cluster.plan.seed;
        let volume = in_turn(&self.volumes, seed);
        let mut limits = Vec::new();
        for (&id, node) in &mut cluster.nodes {
            if let Some(mib) = volume {
                let disk = SmallDisk::mount_ext4(&node.data_dir, mib << 20)?;
                cluster.disks.insert(id, disk);
            }
            if let Some(mib) = in_turn(&self.memory_limits, seed.wrapping_add(id.into())) {
                node.cgroup = Some(MemoryCgroup::create(self.cgroup.as_deref(), mib << 20)?);
                limits.push(mib);
            }
        }
        cluster.note(format!(
            "MiB of each volume: {volume:?}; of memory: {limits:?}"
        ));
        Ok(())
    }
}

fn in_turn(values: &[u64], turn: u64) -> Option<u64> {
    let position = turn.checked_rem(values.len() as u64)?;
    values.get(usize::try_from(position).ok()?).copied()
}

fn try_volume(bytes: u64) -> Result<(), Problem> {
    let dir = tempfile::tempdir()?;
    SmallDisk::mount_ext4(&dir.path().join("volume"), bytes).map(drop)
}

impl Campaign {
    /// Asks the kernel, because a fault that kills or stops a node could hide that node's own end.
    pub fn check_no_kills(&self) -> Result<(), Problem> {
        for (id, node) in &self.cluster.nodes {
            if let Some(cgroup) = &node.cgroup
                && cgroup.kills()? > 0
            {
                return Err(Problem(format!("the kernel has killed node {id}")));
            }
        }
        Ok(())
    }
}
