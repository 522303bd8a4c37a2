//! The faults of a campaign, and their selection on the command line.

use std::fmt;

use clap::ValueEnum;

use super::name_of;
use super::sickness::Sickness;
use super::table::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Cell(Cell),
    Sickness(Sickness),
}

/// The faults that one value of `--faults` names.
#[derive(Debug, Clone)]
pub struct Selection(pub Vec<Fault>);

impl Fault {
    pub const LOST_VOLUME: Self = Self::Sickness(Sickness::LostVolume);

    pub fn all() -> Vec<Self> {
        let others = Sickness::value_variants()
            .iter()
            .copied()
            .map(Self::Sickness);
        Cell::all()
            .into_iter()
            .map(Self::Cell)
            .chain(others)
            .collect()
    }

    pub fn cell(self) -> Option<Cell> {
        match self {
            Self::Cell(cell) => Some(cell),
            Self::Sickness(_) => None,
        }
    }

    /// Whether it is a cell with this property.
    pub fn is(self, property: impl FnOnce(Cell) -> bool) -> bool {
        self.cell().is_some_and(property)
    }

    /// Whether the node stays in service. Such a fault has checks of its own, and no operations.
    pub fn is_unsteady(self) -> bool {
        matches!(
            self,
            Self::Sickness(Sickness::Flap | Sickness::LowBandwidth)
        )
    }

    /// Whether a sick node certainly has a replica that does not work.
    pub fn disables_replicas(self) -> bool {
        match self {
            Self::Cell(cell) => cell.disables_replicas(),
            Self::Sickness(it) => {
                matches!(it, Sickness::Pause | Sickness::ShortPause | Sickness::Kill)
            }
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cell(cell) => cell.fmt(f),
            Self::Sickness(sickness) => f.write_str(&name_of(sickness)),
        }
    }
}

impl std::str::FromStr for Selection {
    type Err = String;

    fn from_str(pattern: &str) -> Result<Self, String> {
        let mut faults = Fault::all();
        faults.retain(|it| it.is(|cell| cell.matches(pattern)) || it.to_string() == pattern);
        if faults.is_empty() || pattern.is_empty() {
            let names: Vec<_> = Fault::all().iter().map(Fault::to_string).collect();
            return Err(format!("the faults are {}", names.join(", ")));
        }
        Ok(Self(faults))
    }
}
