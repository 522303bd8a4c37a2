//! Identifies a request's client and group, and checks that the client may access that group.
//!
//! A request can select its group by its port, its metadata or its host name. A client's certificate can also name a group, and
//! then restricts the client to that group. A request that selects no group goes to the node's default group: that of
//! `--default-group`, or else the [only tenant](crate::groups::sole_tenant) that the node knows.
//!
//! The main method is `authorise_group`:
//! 1. `group_of_certificate` finds the group to which the certificate is restricted, if any (the *certified* group).
//! 2. If there is none, the node's access rules must allow the client to access the keys of all groups.
//! 3. `requested_group` reads the group that the request itself selects, as a name or an id (`GroupRef`). `find` resolves it to an id.
//! 4. `select_group` checks that both groups agree, or falls back to the default group.
//!
//! The methods belong to the `Gate`, through which every request of the etcd API reaches its group. The *records* are this node's
//! copy of the cluster's list of nodes and groups. A node that is registered in that list is *enrolled*.
//!
//! A node that *acts as an etcd member* replaces one member of an etcd cluster (`Mode::EtcdMember`). Such a node serves a single group,
//! and that group's etcd users also control access to the node's administration services.
//!
//! A client can present two unrelated kinds of token:
//! - An *access token* is configured on the node, and identifies a client in place of a certificate (`client_names`).
//! - An *auth token* is issued by etcd's `Authenticate` call, and identifies one of a group's users (`credentials`).

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::Credentials;
use multiraft_server_client::GroupRef;
use multiraft_server_client::refusal::{Advice, with_missing_group};
use multiraft_server_cluster::internal::names;
use multiraft_server_cluster::{is_directory, is_live};
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use super::Gate;
use super::call::Selection;
use crate::access::certificate::{ClientCertificate, ClientNames};
use crate::access::{audit_refusal, unidentified_error};
use crate::config::{DefaultGroup, Role};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::route::{DedicatedPort, Forwarded, group_in_query};
use crate::groups::sole_tenant::{ForSoleTenant, no_group_error};

/// A group, and the name by which a certificate or a request has selected it. The name is `None` if only the id was given.
type SelectedGroup = (GroupId, Option<Arc<str>>);

impl<B: Backend> Gate<B> {
    /// Returns the group that a request selects.
    pub fn group<T>(&self, request: &Request<T>) -> Result<GroupId, Status> {
        self.group_of(request.metadata(), request.extensions())
    }

    /// As [`Self::group`], from the parts of a request. A certificate for one group selects that group, and permits no other.
    pub fn group_of(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        // `resolve` calls `authorise_group`, unless the request already carries the result. A refusal is written to the audit log as
        // a denied access to keys.
        let audit = || audit_refusal("keys", extensions);
        Ok(self.resolve(metadata, extensions, audit)?.group)
    }

    /// Returns the group that a request selects. Fails if the client may not access it.
    ///
    /// `on_refusal` is called if the node's access rules deny the client any access to keys.
    pub(super) fn authorise_group(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        on_refusal: impl FnOnce(),
    ) -> Result<(GroupId, Selection), Status> {
        let certified = self.group_of_certificate(extensions)?;
        // The node's access rules apply to an identified client whose certificate is not restricted to one group.
        if let (None, Some(access), Some(names)) = (
            &certified,
            self.backend.access(),
            self.client_names(extensions)?,
        ) {
            let allowed = access.borrow().check_keys(names);
            allowed.inspect_err(|_| on_refusal())?;
        }
        self.select_group(certified, metadata, extensions)
    }

    /// Checks the host name of a request that shows a group's metrics, or tells whether a group has a name. Call it before that name
    /// is looked up.
    ///
    /// TLS or access rules make the check unnecessary, as for the console. A node that acts as an etcd member has etcd's open pages.
    pub(crate) fn check_page_host<T>(&self, request: &http::Request<T>) -> Result<(), Status> {
        let (uri, extensions) = (request.uri(), request.extensions());
        let shows_group = uri.path() == "/metrics" || group_in_query(uri).is_some();
        let is_exempt = self.config().tls.is_some()
            || self.backend.access().is_some()
            || self.mode().member().is_some()
            || extensions.get::<Forwarded>().is_some();
        if shows_group && !is_exempt {
            return self.backend.routes().check_page_host(extensions);
        }
        Ok(())
    }

    /// Returns the group of an HTTP request for a health or metrics page. A client with any role on the node may ask about any group.
    /// Any other client is limited to the groups whose keys it may access.
    pub fn group_of_page(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        match self.check_role(extensions, Role::Read) {
            Ok(()) => self
                .select_group(None, metadata, extensions)
                .map(|(group, _selection)| group),
            Err(_) => self.group_of(metadata, extensions),
        }
    }

    /// Returns the group that the client's certificate or the request names, or else the default group. Fails if the two name different
    /// groups.
    ///
    /// The group that stores the records (the *directory*) is refused. A deleted group is refused once this node can no longer read
    /// its replica.
    fn select_group(
        &self,
        certified: Option<SelectedGroup>,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<(GroupId, Selection), Status> {
        // The node that has forwarded this call knows one tenant. This node may know more.
        let is_for_sole_tenant = extensions.get::<ForSoleTenant>().is_some();
        if is_for_sole_tenant {
            self.backend.known_tenants().sole()?;
        }
        let named = self.requested_group(metadata, extensions)?;
        let named = named
            .map(|named| self.resolve_group_ref(named))
            .transpose()?;
        let is_sole_tenant = is_for_sole_tenant
            || (certified.is_none()
                && named.is_none()
                && self.config().default_group == DefaultGroup::SoleTenant);
        let (group, name) = match (certified, named) {
            (None, None) => self.resolve_group_ref(self.default_group()?)?,
            (None, Some(choice)) | (Some(choice), None) => choice,
            (Some((certified, certified_name)), Some((named, request_name)))
                if certified == named =>
            {
                (certified, certified_name.or(request_name))
            }
            (Some((certified, _)), Some((named, _))) => {
                return Err(Status::permission_denied(format!(
                    "the client's certificate is for group {certified}, not for group {named}"
                )));
            }
        };
        // The value is `None` for a group without a record, and `Some(false)` for a deleted group.
        let is_live_in_records = self.backend.records().read().group(group.0).map(is_live);
        match is_live_in_records {
            Some(_) if is_directory(group.0) => Err(Status::permission_denied(format!(
                "group {group} is the cluster's directory: `multiraft group list` and `multiraft node list` show its records"
            ))),
            Some(false) if self.backend.check_local(group).is_err() => {
                let status = Advice::InMessage.attach(Status::not_found(format!(
                    "group {group} was deleted: `multiraft group list --deleted` shows whether it can be brought back"
                )));
                Err(with_missing_group(status, &GroupRef::Id(group)))
            }
            Some(_) | None => {
                let port = extensions
                    .get()
                    .map_or(0, |&DedicatedPort(_, port)| port.into());
                Ok((
                    group,
                    Selection {
                        name,
                        port,
                        is_sole_tenant,
                    },
                ))
            }
        }
    }

    fn resolve_group_ref(&self, named: GroupRef) -> Result<SelectedGroup, BackendError> {
        let name = match &named {
            GroupRef::Name(name) => Some(name.as_str().into()),
            GroupRef::Id(_) => None,
        };
        Ok((self.find(named)?, name))
    }

    /// Whether a request or its client's certificate names a group, even an invalid one.
    pub(crate) fn names_any_group(&self, metadata: &MetadataMap, extensions: &Extensions) -> bool {
        !matches!(self.requested_group(metadata, extensions), Ok(None))
            || !matches!(self.certified(extensions), Ok(None))
    }

    /// Returns the group that a request selects by its port, its metadata or its host name.
    ///
    /// On a port that serves one group, the host name selects nothing.
    pub(crate) fn requested_group(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Option<GroupRef>, Status> {
        let routes = self.backend.routes();
        let port_group = extensions.get().map(|&DedicatedPort(group, _)| group);
        // `sole_group` is set on a node that acts as an etcd member, and so serves one group on every port.
        let Some(group) = port_group.or(self.mode().sole_group()) else {
            return routes.named(metadata, extensions);
        };
        // The empty extensions hide the host name, so that only the metadata is read.
        match routes.named(metadata, &Extensions::new())? {
            Some(other) if self.find(other.clone()) != Ok(group) => {
                Err(Status::invalid_argument(format!(
                    "multiraft: this port serves group {group} alone, and the request's metadata selects group {other}"
                )))
            }
            Some(_) | None => Ok(Some(GroupRef::Id(group))),
        }
    }

    /// Returns the group for a request that selects none.
    /// If a restore has replaced the configured group, the replacing group is returned.
    pub(crate) fn default_group(&self) -> Result<GroupRef, Status> {
        Ok(match self.configured_default()? {
            GroupRef::Id(id) => GroupRef::Id(self.backend.records().successor(id).unwrap_or(id)),
            name @ GroupRef::Name(_) => name,
        })
    }

    /// Returns the value of `--default-group`, or else the node's only tenant. Fails if there is no such group.
    pub(crate) fn configured_default(&self) -> Result<GroupRef, Status> {
        match (self.mode().sole_group(), &self.config().default_group) {
            (Some(group), _) => Ok(GroupRef::Id(group)),
            (None, DefaultGroup::Named(group)) => Ok(group.clone()),
            (None, DefaultGroup::SoleTenant) => {
                self.backend.known_tenants().sole().map(GroupRef::Id)
            }
            (None, DefaultGroup::None) => Err(no_group_error("has no default")),
        }
    }

    /// Returns every reference to a group in a request and in its client's certificate, unresolved. If there is none, returns the
    /// default group.
    pub(crate) fn group_refs(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Vec<GroupRef>, Status> {
        let mut group_refs = self.group_refs_in_certificate(extensions)?;
        group_refs.extend(self.requested_group(metadata, extensions)?);
        if group_refs.is_empty() {
            group_refs.push(self.default_group()?);
        }
        Ok(group_refs)
    }

    /// Returns the groups that a client's certificate names, by host name or by tenant id.
    ///
    /// A tenant is the owner of a group. Its id stays the same when a restore replaces the group.
    fn group_refs_in_certificate(&self, extensions: &Extensions) -> Result<Vec<GroupRef>, Status> {
        let names = self.client_names(extensions)?.into_iter();
        // A node that serves only one group ignores the certificate's host names.
        let names = names.filter(|_| self.mode().sole_group().is_none());
        let hosts = names.flat_map(|names| names.common.iter().chain(&names.hosts));
        // A host name such as `orders.<group domain>` names a group. An ordinary host name yields `Ok(None)`, and is dropped below.
        let host_groups = hosts.map(|host| self.backend.routes().in_host(host));
        let tenant = extensions.get().and_then(ClientCertificate::tenant);
        let tenant_group = tenant.map(|tenant| {
            self.backend
                .records()
                .group_of_tenant(tenant)
                .map(GroupRef::Id)
        });
        host_groups
            .filter_map(Result::transpose)
            .chain(tenant_group)
            .collect()
    }

    /// Returns the names that identify a client: those in its certificate, or the name of its access token.
    ///
    /// For an anonymous client, the call fails if the node has access rules, and otherwise returns `None`.
    fn client_names<'a>(
        &self,
        extensions: &'a Extensions,
    ) -> Result<Option<&'a ClientNames>, Status> {
        let names = ClientNames::of(extensions)?;
        if names.is_none() && self.backend.access().is_some() {
            return Err(unidentified_error());
        }
        Ok(names)
    }

    /// Checks that a client has this role on the node. On a node that uses neither certificates nor access tokens, every client
    /// has all roles.
    pub fn check_role(&self, extensions: &Extensions, needed: Role) -> Result<(), Status> {
        if let Some(group) = self.certified(extensions)? {
            return Err(Status::permission_denied(format!(
                "the client's certificate is for group {group} alone"
            )));
        }
        // A node that acts as an etcd member has only one role, `Operate`. While authentication is enabled, only the user `root` has it.
        if self.mode().treats_root_as_operator() && self.role(extensions)?.is_none() {
            return Err(Status::permission_denied(
                "while authentication is enabled, this needs a client certificate for the user root",
            ));
        }
        if self.role(extensions)? < Some(needed) {
            return Err(Status::permission_denied(format!(
                "the client's name lacks the role for this: `serve {}` gives it",
                needed.flag()
            )));
        }
        Ok(())
    }

    /// Returns a client's role on the node, or `None` if it has none. `None` compares as lower than every role.
    pub fn role(&self, extensions: &Extensions) -> Result<Option<Role>, Status> {
        if let Some(group) = self.mode().node_auth_group() {
            // The node acts as an etcd member. Its administration services follow the group's authentication rules, because a client
            // could otherwise use those services to bypass the rules.
            let is_root = self
                .common_name(extensions)?
                .is_some_and(|name| name == "root");
            let is_auth_disabled = self.backend.machine().is_auth_disabled(group);
            return Ok((is_root || is_auth_disabled).then_some(Role::Operate));
        }
        let Some(access) = self.backend.access() else {
            return Ok(Some(Role::Operate));
        };
        let names = self
            .client_names(extensions)?
            .ok_or_else(unidentified_error)?;
        Ok(access.borrow().role(names.common.as_deref()))
    }

    /// Returns the one group to which a client's certificate is restricted, if it names one.
    pub fn certified(&self, extensions: &Extensions) -> Result<Option<GroupId>, Status> {
        Ok(self
            .group_of_certificate(extensions)?
            .map(|(group, _)| group))
    }

    /// As [`Self::certified`], but also returns the name by which the certificate selects the group.
    fn group_of_certificate(
        &self,
        extensions: &Extensions,
    ) -> Result<Option<SelectedGroup>, Status> {
        let Some(names) = self.client_names(extensions)? else {
            return Ok(None);
        };
        let (mut groups, mut first_name) = (BTreeSet::new(), None);
        for named in self.group_refs_in_certificate(extensions)? {
            let (group, name) = self.resolve_group_ref(named)?;
            groups.insert(group);
            first_name = first_name.or(name);
        }
        match groups.len() {
            // `is_tenant` marks a certificate that must be restricted to one group.
            0 if names.is_tenant => Err(Status::permission_denied(
                "the client's certificate is for one group, but none of its names is below a --group-domain of this node",
            )),
            0 | 1 => Ok(groups.pop_first().map(|group| (group, first_name))),
            _ => Err(Status::permission_denied(
                "the client's certificate names several groups: it can be for one",
            )),
        }
    }

    /// Returns this node's id, which is the member id in its response headers. Returns `None` if that is not a valid node id.
    pub(super) fn node(&self) -> Option<NodeId> {
        NodeId::new(u32::try_from(self.backend.header_info().member_id).ok()?)
    }

    /// Returns the id of the group that `named` refers to. An id is returned unchecked. A name must belong to exactly one group.
    pub fn find(&self, named: GroupRef) -> Result<GroupId, BackendError> {
        let name = match named {
            GroupRef::Id(group) => return Ok(group),
            GroupRef::Name(name) => name,
        };
        let (records, mut groups) = (
            self.backend.records(),
            self.backend.machine().groups_named(&name),
        );
        let enrolled_node = self.node().filter(|_| records.is_enrolled());
        if let Some(node) = enrolled_node {
            // On an enrolled node, the records take precedence over the names that the local replicas store.
            groups = names::named(&records.read(), &name, node, groups);
        }
        match groups[..] {
            [group] => Ok(group),
            [] if enrolled_node.is_some() => Err(BackendError::UnknownName(name)),
            // The node is not enrolled, and no local replica has this name. The state machine also remembers the names of removed
            // replicas. Such a name resolves if this node knows that the group still exists, for example on other nodes.
            [] => {
                let formerly_named = self.backend.machine().group_once_named(&name);
                let is_known_to_exist = |group: &GroupId| {
                    let local_check = self.backend.check_local(*group);
                    !matches!(local_check, Err(BackendError::UnknownGroup(_)))
                };
                let existing_group = formerly_named.filter(is_known_to_exist);
                existing_group.ok_or(BackendError::UnknownName(name))
            }
            ref groups => Err(BackendError::Ambiguous {
                name,
                groups: groups.iter().map(|group| group.0).collect(),
            }),
        }
    }

    /// Returns the credentials that identify the sender as one of a group's users. An auth token takes precedence over the user in the
    /// connection's certificate. etcd's clients send that token in either of two headers.
    pub(crate) fn credentials(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Credentials, Status> {
        if let Some(token) = metadata.get("token").or(metadata.get("authorization")) {
            if !self.mode().takes_passwords() {
                return Ok(Credentials::Token(String::new())); // auth tokens are disabled, and an empty one is always invalid
            }
            let token = token.to_str().unwrap_or_default();
            let token = token.strip_prefix("Bearer ").unwrap_or(token);
            return Ok(Credentials::Token(token.to_owned()));
        }
        let user = self.common_name(extensions)?.cloned();
        Ok(user.map_or(Credentials::None, Credentials::CommonName))
    }

    /// Returns the user that a client's certificate names, or `None` if this node does not take common names as user names.
    fn common_name<'a>(&self, extensions: &'a Extensions) -> Result<Option<&'a String>, Status> {
        let is_trusted = self.mode().trusts_common_names();
        let names = self.client_names(extensions)?.filter(|_| is_trusted);
        Ok(names.and_then(|_| extensions.get().and_then(ClientCertificate::user)))
    }
}
