//! The messages in flight, for scripts and for the search. They arrive in any order, or twice, or never.

use std::ops::{Deref, DerefMut};

use crate::judge::Node;

/// What becomes of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Deliver,
    Drop,
    /// The message arrives, and a copy stays in flight.
    Repeat,
}

/// A message in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub from: Node,
    pub to: Node,
    pub name: &'static str,
    /// It is a copy that an earlier step has left.
    pub is_late: bool,
    /// The older messages of this name on this link, which it overtakes.
    pub skip: usize,
}

impl Address {
    /// The oldest message of this name on a link, apart from copies.
    pub fn oldest(from: Node, to: Node, name: &'static str) -> Self {
        Self {
            from,
            to,
            name,
            is_late: false,
            skip: 0,
        }
    }

    /// The oldest copy of such a message.
    #[must_use]
    pub fn copy(self) -> Self {
        Self {
            is_late: true,
            skip: 0,
            ..self
        }
    }
}

/// What a network carries.
pub trait Addressed {
    /// The message's address if it is the oldest of its kind.
    fn address(&self) -> Address;
}

/// The messages in flight, in the order of sending.
pub struct Network<M>(Vec<M>);

impl<M: Addressed> Network<M> {
    pub fn send(&mut self, message: M) {
        self.0.push(message);
    }

    /// The address of the message at this position.
    pub fn address(&self, at: usize) -> Address {
        let address = self[at].address();
        let older = self[..at].iter().filter(|it| it.address() == address);
        Address {
            skip: older.count(),
            ..address
        }
    }

    /// The position of a message.
    pub fn find(&self, address: Address) -> Option<usize> {
        let oldest = Address { skip: 0, ..address };
        let mut alike = (0..self.len()).filter(|&at| self[at].address() == oldest);
        alike.nth(address.skip)
    }

    /// Takes the message at this position.
    pub fn take(&mut self, at: usize) -> M {
        self.0.remove(at)
    }

    /// Takes these messages, oldest first.
    pub fn take_all(&mut self, is_wanted: impl Fn(&M) -> bool) -> Vec<M> {
        self.0.extract_if(.., |it| is_wanted(it)).collect()
    }

    /// Loses all other messages.
    pub fn retain(&mut self, stays: impl Fn(&M) -> bool) {
        self.0.retain(stays);
    }
}

impl<M> Default for Network<M> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<M> Extend<M> for Network<M> {
    fn extend<I: IntoIterator<Item = M>>(&mut self, messages: I) {
        self.0.extend(messages);
    }
}

impl<M> Deref for Network<M> {
    type Target = [M];

    fn deref(&self) -> &[M] {
        &self.0
    }
}

impl<M> DerefMut for Network<M> {
    fn deref_mut(&mut self) -> &mut [M] {
        &mut self.0
    }
}
