//! Delays client calls while a node that acts as an etcd member is starting. Such a node replaces one member of an etcd cluster, and
//! serves a single group.
//!
//! The `Gate` is the entry point through which calls reach a group. Its `mode().member()` is `Some` only on such a node.
//!
//! The startup is complete once the member has caught up with its group. The `OnceCell` in the field `startup_complete` records that
//! event, so a later lag delays no calls here. As in etcd, a call that arrives during the startup waits up to its own deadline, even
//! if the group is not on the node yet.

use std::time::Duration;

use multiraft_engine::types::Index;
use multiraft_kv::{Credentials, command};
use multiraft_proto::etcdserverpb::AuthEnableResponse;
use multiraft_proto::kv_command::auth_change::Change;
use multiraft_proto::kv_command::{AuthChange, AuthEnabling};
use multiraft_server_client::groups::Invitation;
use tonic::Status;

use super::Gate;
use crate::config::EtcdMember;
use crate::groups::backend::Backend;

const RETRY_PERIOD: Duration = Duration::from_millis(50);

impl<B: Backend> Gate<B> {
    /// Whether the member is still starting, so that calls have to wait for [`Self::startup_complete`].
    /// The first call that finds the member ready also records that the startup is complete.
    pub(crate) fn is_starting_up(&self) -> bool {
        if self.mode().member().is_none() || self.startup_complete.initialized() {
            return false;
        }
        let is_ready = self.backend.is_current(EtcdMember::GROUP) && !self.awaits_promotion();
        if is_ready {
            self.startup_complete.set(()).ok(); // fails harmlessly if a waiting call is setting the cell too
        }
        !is_ready
    }

    /// Whether a starting etcd member was added as a voter, and is still a learner.
    ///
    /// A new voter first catches up as a learner, and must not serve before its promotion. Without that rule:
    /// 1. a tool that replaces members one by one sees the member serve, and assumes that it votes, as it would in etcd;
    /// 2. the tool stops the next member;
    /// 3. the group has no quorum.
    pub(crate) fn awaits_promotion(&self) -> bool {
        // The node id of an added member encodes the role ("invitation") with which it was added.
        let is_unpromoted = |node: u32| {
            Invitation::of(node) == Some(Invitation::Voter)
                && !self
                    .backend
                    .voters(EtcdMember::GROUP)
                    .contains(&u64::from(node))
        };
        self.mode().member().is_some()
            && !self.startup_complete.initialized()
            && self.node().is_some_and(|node| is_unpromoted(node.get()))
    }

    /// Gives the group a random key for signing auth tokens, if it has only a placeholder (the *blank* key). A group that was restored
    /// from an etcd snapshot starts with that placeholder.
    ///
    /// The node calls this after the startup, and before it issues a token. The key is read once the entry at `read_index` is applied.
    pub(crate) async fn replace_blank_key(&self, read_index: Index) -> Result<(), Status> {
        let group = EtcdMember::GROUP;
        // `ask` runs the closure on a blocking thread. `rules` is the group's auth state, which includes the signing key.
        let blank_key_query = self.ask(group, move |machine| {
            machine.query_auth(group, read_index, &Credentials::None, |rules, _| {
                Ok(rules.has_blank_key())
            })
        });
        let (_header, has_blank_key) = blank_key_query.await?;
        if has_blank_key {
            // The command that enables authentication also sets the signing key. The node proposes that command as the user `root`.
            let change = Some(Change::Enable(AuthEnabling {
                token_key: rand::random::<[u8; 32]>().to_vec(),
                replaces_blank_key: true,
            }));
            let root = Credentials::CommonName("root".to_owned());
            self.propose::<AuthEnableResponse>(
                group,
                &root,
                command::Request::Auth(AuthChange { change }),
            )
            .await?;
        }
        Ok(())
    }

    /// Waits until the member has caught up once. A member that was added as a voter also waits for its promotion.
    pub(crate) async fn startup_complete(&self) {
        let caught_up = async || {
            while self.backend.read_barrier(EtcdMember::GROUP).await.is_err()
                || self.awaits_promotion()
            {
                tokio::time::sleep(RETRY_PERIOD).await;
            }
        };
        self.startup_complete.get_or_init(caught_up).await;
    }
}
