//! Changes a group's options, and waits until a group supports a command format.
//!
//! A command format is a version of the encoding of log entries. A command may be proposed only after all members support its
//! format, because a member that cannot decode an entry halts.
//!
//! A group's format is 1 until all its members have announced a higher one through its log. That takes a moment in a new group, and
//! in a stored group whose log has no announcements yet.
//!
//! The methods belong to the `Gate`, through which every request reaches its group.

use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_kv::command::{OptionChange, encode_options};
use multiraft_kv::{Credentials, Response};
use tonic::Status;

use super::Gate;
use super::fence::check_not_fenced;
use crate::groups::backend::Backend;
use crate::groups::status::refused;
use crate::telemetry::traces::Kind;

/// How long the members of a new group may take to report their command formats.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(4);
/// The time between two checks of the group's command format.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl<B: Backend> Gate<B> {
    /// Waits until all members of a group support this command format.
    pub(super) async fn await_format(&self, group: GroupId, format: u32) -> Result<(), Status> {
        let all_support_format = async {
            while self.backend.command_format(group) < format {
                self.backend.check_local(group)?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        tokio::time::timeout(FORMAT_TIMEOUT, all_support_format).await.unwrap_or_else(|_| {
            Err(Status::failed_precondition(format!(
                "multiraft: this needs command format {format}, which not all members of group {group} have reported: start \
                 them"
            )))
        })
    }

    /// Changes a group's options through its log. The caller must have checked the client's permission.
    pub(crate) async fn change_options(
        &self,
        group: GroupId,
        change: OptionChange,
    ) -> Result<Response, Status> {
        // `ticket` waits for the group's rate limit. The request is charged with a size of 0 bytes.
        let permit = self
            .ticket(group, &Credentials::None, Kind::Write("Maintenance"), 0)
            .await?;
        // A change of options needs command format 2.
        self.await_format(group, 2).await?;
        // The pin keeps the group's key index in memory until the entry is applied. Otherwise the proposal returns no outcome.
        let _pin = self.load_and_pin(group).await;
        let outcome = self
            .backend
            .propose(group, self.add_selection(encode_options(change)), None)
            .await?;
        permit.succeed(0);
        check_not_fenced(group, &outcome)?;
        outcome.result.map_err(refused)
    }
}
