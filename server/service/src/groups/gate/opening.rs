//! The start of an etcd member, which serves no client before it has caught up with its group.
//!
//! The group's users are that member's only access control. A replica that replays an old part of the log may not know them yet.

use std::time::Duration;

use super::Gate;
use crate::config::EtcdMember;
use crate::groups::backend::Backend;

const RETRY_PERIOD: Duration = Duration::from_millis(50);

impl<B: Backend> Gate<B> {
    /// Whether calls have to wait for [`Self::opened`].
    pub(crate) fn is_opening(&self) -> bool {
        self.tuning().etcd.is_some() && !self.opened.initialized()
    }

    /// Returns when the member has caught up once.
    pub(crate) async fn opened(&self) {
        let caught_up = async || {
            while self.backend.read_barrier(EtcdMember::GROUP).await.is_err() {
                tokio::time::sleep(RETRY_PERIOD).await;
            }
        };
        self.opened.get_or_init(caught_up).await;
    }
}
