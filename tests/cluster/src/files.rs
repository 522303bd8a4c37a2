//! Faults of a node's files. The library of `campaign/machine.c` inflicts them inside the node.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use super::node::Node;

/// The library's masks for the kinds of calls.
pub const READS: u8 = 1;
pub const WRITES: u8 = 2 | 4;

#[derive(Debug, Clone, Copy)]
pub enum Effect {
    /// A call returns EIO.
    Fails,
    Hangs,
    Delay(Duration),
}

#[derive(Debug, Clone, Copy)]
pub struct FileFault {
    /// A folder of the data directory. The empty name stands for all of them.
    pub folder: &'static str,
    pub calls: u8,
    pub effect: Effect,
}

impl FileFault {
    pub const HUNG_DISK: Self = Self {
        folder: "",
        calls: WRITES,
        effect: Effect::Hangs,
    };

    pub fn begin(self, node: &Node) -> io::Result<()> {
        if is_hit(node) {
            fs::remove_dir(mark(node))?;
        }
        let effect = match self.effect {
            Effect::Fails => "-1".to_owned(),
            Effect::Hangs => "-2".to_owned(),
            Effect::Delay(delay) => delay.as_millis().to_string(),
        };
        let folder = node.data_dir.join(self.folder).canonicalize()?;
        let fault = format!("{} {effect} {}/", self.calls, folder.display());
        std::os::unix::fs::symlink(fault, switch(node))
    }
}

pub fn mend(node: &Node) -> io::Result<()> {
    fs::remove_file(switch(node))
}

/// Whether a call has met the node's latest fault.
pub fn is_hit(node: &Node) -> bool {
    mark(node).exists()
}

/// The variables by which the library finds a node's faults.
pub fn environment(node: &Node) -> [(&'static str, OsString); 2] {
    [
        ("CAMPAIGN_FAULT", switch(node).into()),
        ("CAMPAIGN_MARK", mark(node).into()),
    ]
}

fn switch(node: &Node) -> PathBuf {
    node.process.log_file().with_extension("fault")
}

fn mark(node: &Node) -> PathBuf {
    node.process.log_file().with_extension("hit")
}
