//! The start of an etcd member, which serves no client before it has caught up with its group.
//!
//! As in etcd, a call waits until its own deadline, also before the member has its group.

use std::time::Duration;

use super::Gate;
use crate::config::EtcdMember;
use crate::groups::backend::Backend;

const RETRY_PERIOD: Duration = Duration::from_millis(50);

impl<B: Backend> Gate<B> {
    /// Whether calls have to wait for [`Self::opened`].
    pub(crate) fn is_opening(&self) -> bool {
        if self.mode().member().is_none() || self.opened.initialized() {
            return false;
        }
        let is_current = self.backend.is_current(EtcdMember::GROUP);
        if is_current {
            self.opened.set(()).ok(); // a waiting call may be setting it
        }
        !is_current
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
