//! Handles the requests on a watch stream, which create a watcher, cancel one, or ask for a progress notification.

use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use prost::Message;

use super::{Ended, NO_WATCHER, Session};
use crate::admission::Cost;
use crate::api::etcd::watch::watchers::Watcher;
use crate::groups::backend::Backend;

impl<B: Backend> Session<B> {
    /// Charges one request to the group's rate limit, and handles it.
    pub(super) async fn on_request(&mut self, request: WatchRequest) -> Result<(), Ended> {
        self.pay(Cost::of_message(request.encoded_len())).await;
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => Box::pin(self.create(request)).await,
            Some(RequestUnion::CancelRequest(request)) => {
                let id = request.watch_id;
                if !self.watchers.remove(id) {
                    return Ok(());
                }
                let mut response = self.response(id, self.newest);
                response.canceled = true;
                self.send(response).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.update_newest().await?;
                // The notification is sent later, once all watchers have reached the group's current revision, `newest`.
                self.progress_request = Some(self.newest);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Creates a watcher, and responds with its id. A refusal is a response with both `created` and `canceled` set.
    pub(super) async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Ended> {
        self.update_newest().await?;
        let wanted_id = request.watch_id;
        let mut watcher = Watcher::new(&request, self.newest);
        // `accounting` holds the watcher's event counter and its memory reservation. If no memory is left, the field stays `None`, and
        // `check_watcher` refuses the watcher.
        let reservation = self
            .gate
            .tenants()
            .room_for_watch(self.group, request.key.len() + request.range_end.len());
        watcher.accounting = reservation.map(|reservation| {
            (
                self.tenant.count_watch(&request.key, &request.range_end),
                reservation,
            )
        });
        // `next` is the first revision that the watcher needs. It is negative only if the client has requested a negative start revision.
        let has_valid_start = watcher.next >= 0;
        let refusal = match self.read_permission_refusal(&watcher).await? {
            // The order of precedence is: an invalid start, a missing permission, and then the other errors of `check_watcher`.
            Some(refusal) if has_valid_start => Some(refusal),
            _ => self.check_watcher(wanted_id, &watcher).err(),
        };
        // A requested id of 0 lets the node choose the id.
        let id = match (&refusal, wanted_id) {
            (Some(_), _) => NO_WATCHER,
            (None, 0) => self.allocate_id(),
            (None, id) => id,
        };
        let mut response = self.response(id, self.newest);
        response.created = true;
        response.canceled = refusal.is_some();
        response.cancel_reason = refusal.unwrap_or_default();
        if !response.canceled {
            self.wants_periodic_progress |= watcher.wants_progress;
            self.watchers.insert(id, watcher);
        }
        self.send(response).await
    }

    /// Validates a new watcher. The error is the cancel reason, with etcd's text where etcd has one. An `id` of 0 means that the
    /// node chooses the id.
    fn check_watcher(&self, id: i64, watcher: &Watcher) -> Result<(), String> {
        let refusal = if watcher.next < 0 {
            "etcdserver: mvcc: required revision has been compacted"
        } else if watcher.filter.is_empty() {
            "mvcc: watcher range is empty"
        } else if id != 0 && self.watchers.contains(id) {
            "mvcc: duplicate watch ID provided on the WatchStream"
        } else if watcher.accounting.is_none() {
            "multiraft: the group has too many watches: end some, or raise the node's --request-memory"
        } else {
            return Ok(());
        };
        Err(refusal.to_owned())
    }

    /// Returns an unused watch id, for a client that has not chosen one.
    fn allocate_id(&mut self) -> i64 {
        while self.watchers.contains(self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        self.next_watch_id - 1
    }
}
