//! The metadata with which a node qualifies an error. A client decides by this metadata and by the code, and never by the message.

use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::GroupRef;

/// The metadata key of an [`Advice`].
const ADVICE: &str = "multiraft-advice";
/// The metadata key that names the group which a node lacks.
const MISSING_GROUP: &str = "multiraft-missing-group";

/// What a node says about the remedy for an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Advice {
    /// The message says what to do, so the usual advice for the error's code does not apply.
    InMessage,
    /// The cause lies in this node, and another node may serve the call. This does not promise that the call had no effect.
    OtherNode,
}

impl Advice {
    /// Returns the advice of an error, if the node has given any.
    pub fn of(status: &Status) -> Option<Self> {
        let value = status.metadata().get(ADVICE)?;
        [Self::InMessage, Self::OtherNode]
            .into_iter()
            .find(|advice| value == advice.name())
    }

    /// Adds this advice to an error.
    pub fn attach(self, mut status: Status) -> Status {
        let value = MetadataValue::from_static(self.name());
        status.metadata_mut().insert(ADVICE, value);
        status
    }

    fn name(self) -> &'static str {
        match self {
            Self::InMessage => "in-message",
            Self::OtherNode => "other-node",
        }
    }
}

/// Returns the group that the node lacks, by the id or the name that the request has selected. The code `NOT_FOUND` alone could also
/// refer to a lease, for example.
pub fn missing_group(status: &Status) -> Option<GroupRef> {
    let value = status.metadata().get(MISSING_GROUP)?;
    value.to_str().ok()?.parse().ok()
}

/// Adds the group that [`missing_group`] returns to an error. A name that is not valid metadata is left out.
pub fn with_missing_group(mut status: Status, group: &GroupRef) -> Status {
    if let Ok(value) = group.to_string().parse() {
        status.metadata_mut().insert(MISSING_GROUP, value);
    }
    status
}
