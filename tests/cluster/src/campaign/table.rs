//! The table of partial faults: what × how × where × how long. A cell has a name such as `store-reads:hangs:one:long`.
//!
//! The first two parts of a name say what is faulty, and how:
//!
//! | What | Meaning | How |
//! |---|---|---|
//! | `log-writes`, `store-writes`, `store-reads`, `snapshots` | Calls on these files, through a preloaded library | `fails` (EIO), `hangs`, `slow` (700 ms) |
//! | `writes` | All writes of one node, as `hung-disk` and `slow-disk` | `hangs`, `slow` (200 ms) |
//! | `headroom`, `reserve`, `space` | A tmpfs with 304 MiB, 200 MiB or nothing free (`full-disk`) | `fails` |
//! | `link`, `incoming` | The node's link to the canary's leader, or the connections that peers dial | `fails` (closed), `hangs`, `slow` (200 ms) |
//! | `link-out`, `link-in` | One direction of that link, or of all its links (`mute`, `deaf`) | `hangs` |
//!
//! The third part says where: at `one` node or at `all` nodes. For a link, it means one or all peers of one node. The fourth
//! part is `short`, or `long` for a fault that outlasts a `--dead-after` of 5 s.
//!
//! A fault that meets no call and no connection has tested nothing, so its cell fails.

use std::fmt;

use clap::ValueEnum;

use super::name_of;

/// The names that stand for one cell each.
const ALIASES: [(&str, &str); 5] = [
    ("hung-disk", "writes:hangs:one:short"),
    ("slow-disk", "writes:slow:one:short"),
    ("full-disk", "space:fails:one:short"),
    ("mute", "link-out:hangs:all:short"),
    ("deaf", "link-in:hangs:all:short"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum What {
    LogWrites,
    StoreWrites,
    StoreReads,
    /// The reads and writes of snapshot files.
    Snapshots,
    /// The writes of the log, the store and the snapshots together.
    Writes,
    /// The free space that a node needs to accept puts.
    Headroom,
    /// The free space that a node needs to accept any entry of a tenant.
    Reserve,
    /// The last free byte.
    Space,
    /// Both directions between the node and a peer.
    Link,
    LinkOut,
    LinkIn,
    /// The connections that peers have dialled to the node.
    Incoming,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum How {
    Fails,
    Hangs,
    Slow,
}

/// The sick nodes. For a link, these are the peers of one sick node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Scope {
    One,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Length {
    Short,
    /// The fault outlasts `--dead-after`.
    Long,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cell {
    pub what: What,
    pub how: How,
    pub scope: Scope,
    pub length: Length,
}

impl Cell {
    /// The meaningful cells.
    pub fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        for &length in Length::value_variants() {
            for &what in What::value_variants() {
                for &how in How::value_variants() {
                    let cell = |&scope| Self {
                        what,
                        how,
                        scope,
                        length,
                    };
                    cells.extend(Scope::value_variants().iter().map(cell));
                }
            }
        }
        cells.retain(|cell| cell.is_meaningful());
        cells
    }

    /// An empty or missing part of the pattern matches each value.
    pub fn matches(self, pattern: &str) -> bool {
        let alias = ALIASES.iter().find(|it| it.0 == pattern);
        let name = self.to_string();
        let mut parts = name.split(':');
        let mut wanted = alias.map_or(pattern, |it| it.1).split(':');
        wanted.all(|it| parts.next().is_some_and(|part| it.is_empty() || it == part))
    }

    fn is_meaningful(self) -> bool {
        match self.what {
            What::LogWrites
            | What::StoreWrites
            | What::StoreReads
            | What::Snapshots
            | What::Link
            | What::Incoming => true,
            // The log meets such a fault first, so further cells would repeat those of the log.
            What::Writes => ALIASES.iter().any(|it| self.matches(it.1)),
            What::Headroom | What::Reserve | What::Space => self.how == How::Fails,
            // A reset ends both directions, and a delay of either one slows the same round trips.
            What::LinkOut | What::LinkIn => self.how == How::Hangs,
        }
    }

    pub fn is_of_space(self) -> bool {
        matches!(self.what, What::Headroom | What::Reserve | What::Space)
    }

    pub fn is_of_links(self) -> bool {
        matches!(self.what, What::Link | What::LinkOut | What::LinkIn)
    }

    /// Whether no node is healthy.
    pub fn is_shared(self) -> bool {
        self.scope == Scope::All && !self.is_of_links()
    }

    /// Whether an operator has to be able to make room. The directory can log nothing on a disk without a free byte.
    pub fn needs_relief(self) -> bool {
        self.is_shared() && matches!(self.what, What::Headroom | What::Reserve)
    }

    /// Whether the planner has to replace a replica that does not work. Sick snapshots stop no voter. They hold up a move that
    /// the operator has ordered, whose leaving member forwards its calls meanwhile.
    pub fn needs_replacement(self) -> bool {
        self.length == Length::Long
            && self.how != How::Slow
            && !self.is_shared()
            && self.what != What::Snapshots
    }

    /// Whether the tenants may be without service while it lasts.
    pub fn may_stop_service(self) -> bool {
        self.is_shared() && self.how != How::Slow && self.what != What::Snapshots
    }

    /// Whether a sick node certainly has a replica that does not work. A replica can serve without checkpoints, without
    /// snapshots, and over the connections that its own node has dialled.
    pub fn disables_replicas(self) -> bool {
        self.how != How::Slow
            && !matches!(
                self.what,
                What::StoreWrites | What::Snapshots | What::Incoming
            )
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            name_of(&self.what),
            name_of(&self.how),
            name_of(&self.scope),
            name_of(&self.length),
        ];
        f.write_str(&parts.join(":"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_selects_meaningful_cells() {
        let patterns = [
            ("store-reads", 12),
            ("link::one", 6),
            ("link:fails:one:long", 1),
            ("link:fails:one:long:", 0),
            ("space:slow", 0),
            ("store", 0),
        ];
        for (pattern, want) in patterns.into_iter().chain(ALIASES.map(|it| (it.0, 1))) {
            let cells = Cell::all().into_iter().filter(|it| it.matches(pattern));
            assert_eq!(cells.count(), want, "{pattern}");
        }
    }
}
