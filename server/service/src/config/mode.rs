//! The node's mode of operation, and the rules for routing and access that follow from it.

use multiraft_engine::types::GroupId;

use super::EtcdMember;

/// Whether a node serves many groups, or acts as one etcd member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    /// The node serves any number of groups, and each request selects one. Node-level roles (reader, writer, operator) control
    /// access to the node's administration services.
    Groups,
    /// The node serves one group, as a replacement for an etcd member.
    EtcdMember(Box<EtcdMember>),
}

impl Mode {
    /// Returns the etcd member's settings, or `None` if the node serves many groups.
    pub fn member(&self) -> Option<&EtcdMember> {
        match self {
            Self::Groups => None,
            Self::EtcdMember(member) => Some(member),
        }
    }

    /// Returns the group that serves every request. Returns `None` if each request selects its group, by port, gRPC metadata, host
    /// name or certificate.
    pub(crate) fn sole_group(&self) -> Option<GroupId> {
        self.member().map(|_| EtcdMember::GROUP)
    }

    /// Returns the group whose etcd users also control access to the node's administration services. Returns `None` if
    /// node-level roles control that access.
    pub(crate) fn node_auth_group(&self) -> Option<GroupId> {
        self.sole_group()
    }

    /// Whether a group's user `root` is the node's operator, and so may change the members, and export data without a quorum.
    pub(crate) fn treats_root_as_operator(&self) -> bool {
        self.node_auth_group().is_some()
    }

    /// Whether a group's users may log in with a password. Only then does the node issue and accept their tokens.
    pub(crate) fn takes_passwords(&self) -> bool {
        self.member().is_none_or(|member| !member.refuses_passwords)
    }

    /// Whether the common name in a client's certificate is accepted as its user name.
    pub(crate) fn trusts_common_names(&self) -> bool {
        self.member()
            .is_none_or(|member| member.trusts_common_names)
    }
}
