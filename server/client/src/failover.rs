//! Failover between the endpoints of a client. Each endpoint is tried at most once, in the given order.

use crate::{Client, Error, GroupRef, Options, Warning};

/// The state of one pass over the endpoints: which endpoints remain, and why the earlier ones have failed.
pub struct Failover {
    options: Options,
    /// How many endpoints have been tried.
    tried: usize,
    failures: Vec<Error>,
}

impl Failover {
    /// Starts at the first endpoint.
    pub fn new(options: &Options) -> Self {
        Self {
            options: options.clone(),
            tried: 0,
            failures: Vec::new(),
        }
    }

    /// Whether any endpoint remains to be tried.
    pub fn has_more(&self) -> bool {
        self.tried < self.options.endpoints.len()
    }

    /// Returns the endpoints that have been tried. The last one is the current one.
    pub fn tried(&self) -> &[String] {
        &self.options.endpoints[..self.tried]
    }

    /// Connects to the next reachable endpoint.
    ///
    /// # Errors
    /// The last failure, once no endpoint remains. The earlier failures become warnings.
    pub async fn connect(&mut self) -> Result<Client, Error> {
        while let Some(endpoint) = self.options.endpoints.get(self.tried) {
            self.tried += 1;
            match Client::connect(endpoint, &self.options).await {
                Ok(client) => return Ok(client),
                Err(failure) => self.record(failure),
            }
        }
        let last = self.failures.pop().unwrap_or_else(Error::no_endpoint);
        for failure in self.failures.drain(..) {
            self.options.warn(Warning::Skipped(failure));
        }
        Err(last)
    }

    /// Connects to the next node that has a replica of the group, or that can forward calls to a replica. Returns the client and the
    /// group's id.
    ///
    /// The returned client has the timeout for long-running calls ([`Client::for_work`]).
    pub async fn connect_to_replica(&mut self, group: &GroupRef) -> Result<(Client, u32), Error> {
        loop {
            let client = self.connect().await?;
            match (client.find_replica(group).await, group) {
                (Ok((client, group_id)), _) => return Ok((client.for_work(), group_id)),
                // No replica was found, but the group's id is known and no endpoint remains. The last node is used anyway, because
                // the error of the caller's operation will explain the problem better.
                (Err(_), GroupRef::Id(id)) if !self.has_more() => {
                    return Ok((client.for_work(), id.0));
                }
                (Err(failure), _) => self.skip(failure)?,
            }
        }
    }

    /// Gives up on the current endpoint after `failure`, so that the caller can try the next one. The failed request must be safe to
    /// repeat.
    ///
    /// # Errors
    /// Returns `failure` if every other node would fail in the same way.
    pub fn skip(&mut self, failure: Error) -> Result<(), Error> {
        if !failure.is_node_specific() {
            return Err(failure);
        }
        self.record(failure);
        Ok(())
    }

    /// Records a failure. Equal errors from several nodes are merged into one that lists their endpoints.
    fn record(&mut self, mut failure: Error) {
        if let Error::Status {
            endpoint, status, ..
        } = &mut failure
        {
            // An equal earlier failure is removed, and its endpoints are prepended to the new failure's `endpoint`.
            self.failures.retain(|earlier| match earlier {
                Error::Status {
                    endpoint: earlier_endpoints,
                    status: earlier_status,
                    ..
                } if (earlier_status.code(), earlier_status.message())
                    == (status.code(), status.message()) =>
                {
                    *endpoint = format!("{earlier_endpoints}, {endpoint}");
                    false
                }
                _ => true,
            });
        }
        self.failures.push(failure);
    }
}
