//! Failover between the endpoints of a command. Each endpoint is tried at most once, in the given order.

use std::io::{self, Write};

use tonic::Code;

use super::Client;
use crate::cli::{ConnectionArgs, Failure};
use crate::etcd::route::Named;

/// The endpoints that remain, and the failures of the earlier ones.
pub(in crate::cli) struct Failover<'a> {
    args: &'a ConnectionArgs,
    remaining: &'a [String],
    failures: Vec<Failure>,
}

impl<'a> Failover<'a> {
    pub fn new(args: &'a ConnectionArgs) -> Self {
        Self {
            args,
            remaining: &args.endpoint,
            failures: Vec::new(),
        }
    }

    /// Whether an endpoint has not been tried yet.
    pub fn has_more(&self) -> bool {
        !self.remaining.is_empty()
    }

    /// The endpoints that have been tried. The last one is the current one.
    pub fn tried(&self) -> &'a [String] {
        &self.args.endpoint[..self.args.endpoint.len() - self.remaining.len()]
    }

    /// Connects to the next reachable endpoint.
    ///
    /// # Errors
    /// The last failure, once no endpoint remains. The earlier failures are printed first.
    pub async fn connect(&mut self) -> Result<Client, Failure> {
        while let Some(endpoint) = self.remaining.split_off_first() {
            match Client::connect(endpoint, self.args).await {
                Ok(client) => return Ok(client),
                Err(failure) => self.record(failure),
            }
        }
        let last = self.failures.pop().unwrap_or(Failure::Usage {
            message: "--endpoint is empty".to_owned(),
        });
        for failure in self.failures.drain(..) {
            // A closed standard error cannot be reported.
            writeln!(io::stderr(), "error: {failure}").ok();
        }
        Err(last)
    }

    /// Connects to the next node that has a replica of the group, and returns the group's id with it.
    ///
    /// The client waits for responses as long as a node may work on a request.
    pub async fn connect_to_replica(&mut self, group: &Named) -> Result<(Client, u32), Failure> {
        loop {
            let client = self.connect().await?;
            let found = if self.has_more() {
                client.replica_id(group).await
            } else {
                client.group_id(group).await
            };
            match found {
                Ok(group_id) => return Ok((client.for_work(), group_id)),
                Err(failure) => self.skip(failure)?,
            }
        }
    }

    /// Gives up on the current endpoint. The failed request must be safe to repeat.
    ///
    /// # Errors
    /// The same failure, if any other node would fail in the same way.
    pub fn skip(&mut self, failure: Failure) -> Result<(), Failure> {
        if !is_node_specific(&failure) {
            return Err(failure);
        }
        self.record(failure);
        Ok(())
    }

    /// Equal responses of several nodes become one failure that lists their endpoints.
    fn record(&mut self, mut failure: Failure) {
        if let Failure::Status {
            endpoint, status, ..
        } = &mut failure
        {
            self.failures.retain(|earlier| match earlier {
                Failure::Status {
                    endpoint: others,
                    status: theirs,
                    ..
                } if (theirs.code(), theirs.message()) == (status.code(), status.message()) => {
                    *endpoint = format!("{others}, {endpoint}");
                    false
                }
                _ => true,
            });
        }
        self.failures.push(failure);
    }
}

/// Whether a failure may be due to the node rather than to the request or the credentials.
pub(super) fn is_node_specific(failure: &Failure) -> bool {
    match failure {
        Failure::Timeout { .. } => true,
        Failure::Status { status, .. } => !matches!(
            status.code(),
            Code::InvalidArgument
                | Code::OutOfRange
                | Code::FailedPrecondition
                | Code::AlreadyExists
                | Code::PermissionDenied
                | Code::Unauthenticated
        ),
        _ => false,
    }
}
