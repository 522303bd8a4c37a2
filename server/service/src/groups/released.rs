//! Released method names. Each calls the method that has the crate's current name for it.

use multiraft_engine::types::GroupId;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Status};

use super::{Backend, Gate};

impl<B: Backend> Gate<B> {
    /// Returns the group that a health check refers to. A client with any role on the node may check any group.
    pub fn meant_by(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        self.group_of_page(metadata, extensions)
    }
}
