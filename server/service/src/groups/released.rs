//! Keeps the method names of earlier releases, so that dependent crates still compile. Each method only calls its renamed successor.

use multiraft_engine::types::GroupId;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Status};

use super::{Backend, Gate};

impl<B: Backend> Gate<B> {
    /// Returns the group that an HTTP request for a *page* asks about. A page is one of the node's health or metrics endpoints.
    ///
    /// A client with any role on the node may ask about any group. Other clients are limited to the groups whose keys they may access.
    pub fn meant_by(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        self.group_of_page(metadata, extensions)
    }
}
