//! The client's options: endpoints, timeout, credentials and the handler for warnings.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::{Error, Warning};

/// How to reach nodes. The default has no endpoints and no credentials, and drops warnings.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Options {
    /// The API addresses of nodes, as `HOST:PORT` or as URLs.
    pub endpoints: Vec<String>,
    /// The time limit of a connection attempt and of each call. Default: 5 s, or 70 s for calls that change a group.
    pub timeout: Option<Duration>,
    /// The CA certificates that verify the nodes, as PEM. If this is set, endpoints without a scheme use TLS.
    pub cacert: Option<PathBuf>,
    /// The client's certificate and its key, as PEM.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// A token from the nodes' token file. It is sent only to [`Self::endpoints`].
    pub token: Option<String>,
    /// Receives warnings, such as failures that do not abort the operation.
    pub on_warning: Option<Arc<dyn Fn(Warning) + Send + Sync>>,
}

impl Options {
    /// Returns a copy of these options that drops warnings.
    #[must_use]
    pub fn quiet(&self) -> Self {
        Self {
            on_warning: None,
            ..self.clone()
        }
    }

    pub(crate) fn first_endpoint(&self) -> Result<&String, Error> {
        self.endpoints.first().ok_or_else(Error::no_endpoint)
    }

    pub(crate) fn warn(&self, warning: Warning) {
        if let Some(on_warning) = &self.on_warning {
            on_warning(warning);
        }
    }
}
