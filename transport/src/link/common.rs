//! The state that all connections and links of a transport share. A link is the transport's state for one peer.
//!
//! The **observer** is the engine's callback for received messages and connection events.

use std::num::NonZeroU64;
use std::sync::Arc;

use multiraft_engine::budget::Budget;
use multiraft_engine::traits::{PeerAddress, TransportObserver};
use parking_lot::Mutex;

use crate::admission::Admission;
use crate::config::Config;
use crate::credentials::Credentials;
use crate::metrics::Metrics;

/// The shared cell that holds the observer.
pub type ObserverSlot = Arc<Mutex<Option<Arc<dyn TransportObserver>>>>;

/// The state that all parts of a transport share.
pub struct Common {
    /// The transport's configuration.
    pub config: Config,
    /// The credentials with which this node and its peers authenticate.
    pub credentials: Credentials,
    /// The address that this node announces to its peers. Its host may be empty; see [`Config::advertise`].
    pub own: PeerAddress,
    /// The transport's metrics.
    pub metrics: Metrics,
    /// The observer. It is `None` before the start and after the shutdown, when nothing is delivered.
    pub observer: ObserverSlot,
    /// Decides which nodes may connect. It also holds the address book.
    pub admission: Admission,
    /// A random id of this process. It distinguishes two processes that run on copies of one data directory.
    pub process: NonZeroU64,
    /// The memory budget for partly received frames; see [`Config::receive_bytes`].
    pub receiving: Arc<Budget>,
}

impl Common {
    /// Creates the shared state of a node with the address `own`. The observer is set later.
    pub fn new(config: Config, credentials: Credentials, own: PeerAddress) -> Self {
        Self {
            admission: Admission::new(&config.refused_nodes),
            process: rand::random(),
            receiving: Budget::new(config.receive_bytes),
            config,
            credentials,
            own,
            metrics: Metrics::default(),
            observer: ObserverSlot::default(),
        }
    }

    /// Returns the observer, if one is set.
    pub fn observer(&self) -> Option<Arc<dyn TransportObserver>> {
        self.observer.lock().clone()
    }
}
