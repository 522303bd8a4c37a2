//! Fetches the status of the nodes at all endpoints, for the procedures that need to see more than one node.

use multiraft_proto::admin::StatusResponse;

use crate::{Client, Error, Options, Warning};

/// The responses of the nodes at all endpoints.
pub struct Survey {
    /// The clients of the nodes that have responded, with the timeout for long-running calls ([`Client::for_work`]).
    pub clients: Vec<Client>,
    /// The status of each of those nodes, in the same order.
    pub statuses: Vec<StatusResponse>,
    /// The endpoints that have not responded.
    pub silent: Vec<String>,
}

impl Survey {
    /// Asks the nodes at all endpoints. Each node that does not respond causes a warning.
    ///
    /// # Errors
    /// The last failure, if no node responds.
    pub async fn of(options: &Options) -> Result<Self, Error> {
        let (mut clients, mut statuses) = (Vec::new(), Vec::new());
        let (mut silent, mut failures) = (Vec::new(), Vec::new());
        for endpoint in &options.endpoints {
            match Client::identify(endpoint, options).await {
                Ok((client, status)) => {
                    clients.push(client.for_work());
                    statuses.push(status);
                }
                Err(failure) => {
                    silent.push(endpoint.clone());
                    failures.push(failure);
                }
            }
        }
        if clients.is_empty()
            && let Some(failure) = failures.pop()
        {
            return Err(failure);
        }
        for failure in failures {
            options.warn(Warning::Failed(failure));
        }
        Ok(Self {
            clients,
            statuses,
            silent,
        })
    }
}
