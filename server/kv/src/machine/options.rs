//! Applies changes of a group's options, and answers queries about them. The options are part of the replicated state:
//!
//! - The group's dedicated client port, if it has one.
//! - The alarms that clients have raised. As in etcd, NOSPACE blocks requests that add data, and CORRUPT blocks deletions and
//!   compactions too. The CORRUPT alarms that members raise themselves are in `corruption.rs`.
//!
//! The options also hold the group's *fence*, which makes it reject requests for a former name. `names.rs` applies fences.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use multiraft_engine::types::GroupId;
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use multiraft_proto::kv_command::GroupOptions;
use tokio::sync::watch;

use super::{KvMachine, Response};
use crate::check::has_puts;
use crate::command::{OptionChange, Request};
use crate::error::{KvError, Refusal};
use crate::rows::Setting;
use crate::txn::Writer;

/// The maximum number of client alarms in a group.
const MAX_ALARMS: usize = 64;

/// A copy of the dedicated ports of all groups. The node watches it to open and close its client listeners.
#[derive(Debug, Default)]
pub(super) struct Ports(watch::Sender<BTreeMap<GroupId, u16>>);

impl Ports {
    /// Records a group's port. The value 0 means that the group has no port, or was removed.
    pub fn update(&self, group: GroupId, port: u32) {
        let port = u16::try_from(port).ok().filter(|port| *port != 0);
        self.0.send_if_modified(|ports| {
            let old_port = match port {
                Some(port) => ports.insert(group, port),
                None => ports.remove(&group),
            };
            old_port != port
        });
    }
}

impl KvMachine {
    /// Subscribes to the dedicated ports of the local groups.
    pub fn ports(&self) -> watch::Receiver<BTreeMap<GroupId, u16>> {
        self.inner.ports.0.subscribe()
    }

    /// Returns the port in a local group's options; 0 if it has none.
    pub fn port(&self, group: GroupId) -> u32 {
        let ports = self.inner.ports.0.borrow();
        ports.get(&group).map_or(0, |port| (*port).into())
    }

    /// Returns the alarms that clients have raised and not disarmed.
    pub fn client_alarms(&self, group: GroupId) -> Result<Vec<AlarmMember>, KvError> {
        self.inner
            .read_without_index(group, |group| group.options.alarms.clone())
    }

    /// Returns the ids of the groups in which a client's alarm blocks puts. Never waits.
    pub fn alarmed_groups(&self) -> Vec<u32> {
        let slots = self.inner.slots.read();
        let alarmed = slots
            .iter()
            .filter(|(_, slot)| slot.has_client_alarm.load(Ordering::Relaxed));
        alarmed.map(|(id, _)| id.0).collect()
    }
}

// A `Writer` applies a log entry to one group.
impl Writer<'_> {
    /// Applies a change of the port or of a client's alarm.
    pub(super) fn change_options(&mut self, change: OptionChange) -> Result<Response, Refusal> {
        let response = match change {
            OptionChange::Port(port) => {
                self.group.options.port = port.into();
                Response::None
            }
            OptionChange::Alarm(request) => Response::Alarm(AlarmResponse {
                alarms: self.change_client_alarm(request)?.into_iter().collect(),
                header: Some(self.header()),
            }),
        };
        self.store_options();
        Ok(response)
    }

    /// Encodes the options as a row of the on-disk store, and requests an immediate write of that row. Default options have no row.
    pub(super) fn store_options(&mut self) {
        let options = &self.group.options;
        let is_default = *options == GroupOptions::default();
        let row = (!is_default).then(|| Setting::Options(options.clone()).encode());
        self.group.settings.put(Setting::OPTIONS_KEY.to_vec(), row);
        // `unstored` tracks the group's changes that are not on disk yet.
        self.group.unstored.record_edit();
        self.group.unstored.mark_urgent();
    }

    /// Raises or disarms a client's alarm. Returns the alarm for the response, or `None` if the request neither raises an alarm nor
    /// disarms an active one.
    fn change_client_alarm(
        &mut self,
        request: AlarmRequest,
    ) -> Result<Option<AlarmMember>, Refusal> {
        let alarm = AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let alarms = &mut self.group.options.alarms;
        let existing = alarms.iter().position(|existing| *existing == alarm);
        Ok(match (request.action(), existing) {
            (AlarmAction::Activate, _) if request.alarm == AlarmType::None as i32 => None,
            (AlarmAction::Activate, None) if alarms.len() >= MAX_ALARMS => {
                return Err(Refusal::TooManyAlarms);
            }
            (AlarmAction::Activate, _) => {
                if existing.is_none() {
                    alarms.push(alarm);
                }
                Some(alarm)
            }
            (AlarmAction::Deactivate, Some(at)) => Some(alarms.remove(at)),
            (AlarmAction::Deactivate | AlarmAction::Get, _) => None,
        })
    }

    /// Refuses a request that a client's alarm forbids, as etcd does. Leases still expire.
    pub(super) fn check_client_alarms(&self, request: &Request) -> Result<(), Refusal> {
        let alarms = &self.group.options.alarms;
        if alarms.is_empty() {
            return Ok(());
        }
        let has_alarm = |kind: AlarmType| alarms.iter().any(|alarm| alarm.alarm == kind as i32);
        let adds_data = match request {
            Request::Put(_) | Request::LeaseGrant(_) => true,
            Request::Txn(txn) => has_puts(txn),
            Request::DeleteRange(_)
            | Request::Compact(_)
            | Request::AutoCompact(_)
            | Request::LeaseRevoke(_) => false,
            _ => return Ok(()), // no alarm blocks the other requests
        };
        if has_alarm(AlarmType::Corrupt) {
            Err(Refusal::Corrupt)
        } else if adds_data && has_alarm(AlarmType::Nospace) {
            Err(Refusal::NoSpace)
        } else {
            Ok(())
        }
    }
}
