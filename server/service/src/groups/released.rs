//! Keeps the method names of earlier releases, so that dependent crates still compile. Each method only calls its renamed successor.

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
