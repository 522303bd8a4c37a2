//! The node's mode of operation, and the rules for routing and access that follow from it.

use multiraft_engine::types::GroupId;

use super::EtcdMember;

/// Whether a node serves many groups, or acts as one etcd member.
#[derive(Debug)]
pub(crate) enum Mode {
    /// Any number of groups. A request selects one, and the clients' roles on the node guard the node's own services.
    Groups,
    /// One group, in the place of an etcd member.
    EtcdMember(Box<EtcdMember>),
}

impl Mode {
    pub fn member(&self) -> Option<&EtcdMember> {
        match self {
            Self::Groups => None,
            Self::EtcdMember(member) => Some(member),
        }
    }

    /// Returns the group that serves every request. `None` if a port, metadata, a host name or a certificate selects the group.
    pub fn sole_group(&self) -> Option<GroupId> {
        self.member().map(|_| EtcdMember::GROUP)
    }

    /// Returns the group whose access rules also guard the node's own services. `None` if the node's roles guard them.
    pub fn guarding_group(&self) -> Option<GroupId> {
        self.sole_group()
    }

    /// Whether a group's user `root` is the node's operator, and so may change members and export without a quorum.
    pub fn is_root_operator(&self) -> bool {
        self.guarding_group().is_some()
    }

    /// Whether the node issues and accepts the tokens of a group's users.
    pub fn takes_passwords(&self) -> bool {
        self.member().is_none_or(|member| !member.refuses_passwords)
    }

    /// Whether the common name of a client's certificate is its user.
    pub fn trusts_common_names(&self) -> bool {
        self.member()
            .is_none_or(|member| member.trusts_common_names)
    }
}
