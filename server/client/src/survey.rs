//! The status of several nodes.

use multiraft_proto::admin::StatusResponse;

use crate::{Client, Error, Options, Warning};

/// The responses of the nodes at all endpoints.
pub struct Survey {
    /// Those that have answered, to have them work.
    pub clients: Vec<Client>,
    /// What each of them says, in the same order.
    pub statuses: Vec<StatusResponse>,
    /// The endpoints of the others.
    pub silent: Vec<String>,
}

impl Survey {
    /// Asks the nodes at all endpoints. Each one that does not respond causes a warning.
    ///
    /// # Errors
    /// The last failure, if nobody answers.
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
