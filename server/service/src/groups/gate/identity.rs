//! Who a client is, which group it means, and whether it may mean that one.

use std::collections::BTreeSet;

use multiraft_engine::types::GroupId;
use multiraft_kv::Credentials;
use multiraft_server_client::GroupRef;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use super::Gate;
use crate::access::certificate::ClientNames;
use crate::access::{audit_refusal, unknown};
use crate::config::Role;
use crate::error::BackendError;
use crate::groups::backend::Backend;

impl<B: Backend> Gate<B> {
    /// Which group a request means.
    pub fn group<T>(&self, request: &Request<T>) -> Result<GroupId, Status> {
        self.group_of(request.metadata(), request.extensions())
    }

    /// The same for a request of any kind. A client whose certificate is for one group means that one, and may mean no
    /// other.
    pub fn group_of(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        let own = self.certified(extensions)?;
        if let (None, Some(access), Some(names)) =
            (own, self.backend.access(), self.client(extensions)?)
        {
            let allowed = access.borrow().check_keys(names);
            allowed.inspect_err(|_| audit_refusal("keys", extensions))?;
        }
        self.choose(own, metadata, extensions)
    }

    /// The same for the health of a group, which every role may ask for.
    pub fn meant_by(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        match self.check_role(extensions, Role::Read) {
            Ok(()) => self.choose(None, metadata, extensions),
            Err(_) => self.group_of(metadata, extensions),
        }
    }

    fn choose(
        &self,
        own: Option<GroupId>,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        let routes = self.backend.routes();
        let named = routes.named(metadata, extensions)?;
        let named = named.map(|named| self.find(named)).transpose()?;
        match (own, named) {
            (None, named) => Ok(named.unwrap_or(routes.default)),
            (Some(own), None) => Ok(own),
            (Some(own), Some(named)) if own == named => Ok(own),
            (Some(own), Some(named)) => Err(Status::permission_denied(format!(
                "the client's certificate is for group {own}, not for group {named}"
            ))),
        }
    }

    /// The group name in a request or in its client's certificate. `None`: the group is chosen by id or by default.
    pub(crate) fn chosen_name<T>(&self, request: &Request<T>) -> Result<Option<String>, Status> {
        let mut choices = self.in_certificate(request.extensions())?;
        let routes = self.backend.routes();
        choices.extend(routes.named(request.metadata(), request.extensions())?);
        Ok(choices.into_iter().find_map(|named| match named {
            GroupRef::Name(name) => Some(name),
            GroupRef::Id(_) => None,
        }))
    }

    /// The groups that the host names of a client's certificate stand for.
    pub(crate) fn in_certificate(&self, extensions: &Extensions) -> Result<Vec<GroupRef>, Status> {
        let names = self.client(extensions)?.into_iter();
        let hosts = names.flat_map(|names| names.common.iter().chain(&names.hosts));
        let groups = hosts.map(|host| self.backend.routes().in_host(host));
        groups.filter_map(Result::transpose).collect()
    }

    /// The names in a client's certificate, or that of its token; `None`: it needs neither.
    fn client<'a>(&self, extensions: &'a Extensions) -> Result<Option<&'a ClientNames>, Status> {
        let names = ClientNames::of(extensions)?;
        if names.is_none()
            && self
                .backend
                .access()
                .is_some_and(|access| access.borrow().needs_identity)
        {
            return Err(unknown());
        }
        Ok(names)
    }

    /// Whether a client has this role on the node. Without certificates and tokens, each has all roles.
    pub fn check_role(&self, extensions: &Extensions, needed: Role) -> Result<(), Status> {
        if let Some(group) = self.certified(extensions)? {
            return Err(Status::permission_denied(format!(
                "the client's certificate is for group {group} alone"
            )));
        }
        if self.role(extensions)? < Some(needed) {
            return Err(Status::permission_denied(format!(
                "the client's name lacks the role for this: `serve {}` gives it",
                needed.flag()
            )));
        }
        Ok(())
    }

    /// A client's role on the node.
    pub fn role(&self, extensions: &Extensions) -> Result<Option<Role>, Status> {
        let Some(access) = self.backend.access() else {
            return Ok(Some(Role::Operate));
        };
        let names = self.client(extensions)?.ok_or_else(unknown)?;
        Ok(access.borrow().role(names.common.as_deref()))
    }

    /// The one group that a client's certificate is for, if it names one.
    pub fn certified(&self, extensions: &Extensions) -> Result<Option<GroupId>, Status> {
        let Some(names) = self.client(extensions)? else {
            return Ok(None);
        };
        let mut groups = BTreeSet::new();
        for named in self.in_certificate(extensions)? {
            groups.insert(self.find(named)?);
        }
        match groups.len() {
            0 if names.is_tenant => Err(Status::permission_denied(
                "the client's certificate is for one group, but none of its names is below a --group-domain of this node",
            )),
            0 | 1 => Ok(groups.pop_first()),
            _ => Err(Status::permission_denied(
                "the client's certificate names several groups: it can be for one",
            )),
        }
    }

    /// The group that is named so.
    pub fn find(&self, named: GroupRef) -> Result<GroupId, BackendError> {
        let name = match named {
            GroupRef::Id(group) => return Ok(group),
            GroupRef::Name(name) => name,
        };
        match self.backend.machine().groups_named(&name)[..] {
            [group] => Ok(group),
            [] => {
                let once = self.backend.machine().group_once_named(&name);
                let is_elsewhere = |group: &GroupId| {
                    let here = self.backend.check_local(*group);
                    !matches!(here, Err(BackendError::UnknownGroup(_)))
                };
                let known = once.filter(is_elsewhere);
                known.ok_or(BackendError::UnknownName(name))
            }
            ref groups => Err(BackendError::Ambiguous {
                name,
                groups: groups.iter().map(|group| group.0).collect(),
            }),
        }
    }

    /// Who sends a request: whom its token names, in either of the places where etcd's clients put it, else whom the
    /// certificate of the connection names.
    pub(super) fn credentials<T>(&self, request: &Request<T>) -> Result<Credentials, Status> {
        let metadata = request.metadata();
        if let Some(token) = metadata.get("token").or(metadata.get("authorization")) {
            let token = token.to_str().unwrap_or_default();
            let token = token.strip_prefix("Bearer ").unwrap_or(token);
            return Ok(Credentials::Token(token.to_owned()));
        }
        let names = self.client(request.extensions())?;
        let user = names.and_then(|names| names.common.clone());
        Ok(user.map_or(Credentials::None, Credentials::CommonName))
    }
}
