//! Parses the URL of a backup bucket, and builds the `object_store` client that `Bucket::open` uses.

use std::collections::HashMap;
use std::path::{Component, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};

use super::responses::Connector;
use crate::Error;

/// The value of `AWS_CHECKSUM_ALGORITHM` for a server that refuses checksums.
const NO_CHECKSUM: &str = "none";

/// The retry policy. Both variants keep the limit of `object_store`: ten retries within three minutes, also after a timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retries {
    /// For a node: the backoffs add up to about three seconds. Short backoffs suffice, because the node repeats a failed upload in
    /// the next backup interval.
    Node,
    /// For an operator's command: the backoffs add up to at least ten seconds, and usually to thirty.
    Command,
}

/// Where a bucket is: in S3, or in a local directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A bucket of a service with S3's API.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// The path below which the objects lie.
        prefix: Path,
    },
    /// A local directory.
    Directory(PathBuf),
}

impl FromStr for Location {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str = "write s3://BUCKET/PREFIX, or file:///DIR with an absolute path";
        let (scheme, rest) = text.trim().split_once("://").ok_or(FORM)?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_valid_bucket_name = !bucket.is_empty()
            && bucket
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        match &*scheme.to_ascii_lowercase() {
            "s3" if is_valid_bucket_name && !prefix.contains('?') => Ok(Self::S3 {
                bucket: bucket.to_owned(),
                prefix: Path::parse(prefix).map_err(|_| FORM)?,
            }),
            "s3" | "http" | "https" => {
                Err("write s3://BUCKET/PREFIX, and name the server in AWS_ENDPOINT and AWS_REGION")
            }
            "file" if rest.starts_with('/') => {
                let parts = std::path::Path::new(rest).components();
                if parts.clone().any(|part| part == Component::ParentDir) {
                    return Err("write the path without `..`");
                }
                Ok(Self::Directory(parts.collect()))
            }
            _ => Err(FORM),
        }
    }
}

/// The settings needed to open a bucket, apart from the `AWS_*` environment variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// Where the objects are.
    pub location: Location,
    /// The file with the keys that encrypt the objects.
    pub key_file: PathBuf,
    /// Whether credentials may be requested from the cloud's metadata service.
    pub allows_instance_credentials: bool,
}

impl Access {
    /// Returns the client, and the prefix of all object names.
    pub(super) fn connect(&self, retries: Retries) -> Result<(Arc<dyn ObjectStore>, Path), Error> {
        Ok(match &self.location {
            Location::Directory(path) => {
                let prefix = Path::from_absolute_path(path).map_err(object_store::Error::from)?;
                (Arc::new(LocalFileSystem::new().with_fsync(true)), prefix)
            }
            Location::S3 { bucket, prefix } => {
                let builder = from_env().with_bucket_name(bucket);
                if asks_metadata_service(&builder) && !self.allows_instance_credentials {
                    return Err(Error::NoCredentials);
                }
                (s3(builder, retries)?, prefix.clone())
            }
        })
    }
}

/// Reads the `AWS_*` variables. Checksums are on by default, because a bucket with Object Lock refuses uploads without a checksum.
fn from_env() -> AmazonS3Builder {
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| name.starts_with("AWS_"))?;
        let setting: Setting = name.to_ascii_lowercase().parse().ok()?;
        Some((setting, value.into_string().ok()?))
    });
    let default = (Setting::Checksum, "sha256".to_owned());
    let mut settings: HashMap<_, _> = std::iter::once(default).chain(variables).collect();
    settings.retain(|setting, value| *setting != Setting::Checksum || value.trim() != NO_CHECKSUM);
    let add_setting =
        |builder: AmazonS3Builder, (setting, value)| builder.with_config(setting, value);
    settings
        .into_iter()
        .fold(AmazonS3Builder::new(), add_setting)
}

/// Whether `object_store` would request credentials from the cloud's link-local metadata service. It does so unless an access key
/// or a web identity is configured.
fn asks_metadata_service(builder: &AmazonS3Builder) -> bool {
    let has = |setting| {
        builder
            .get_config_value(&setting)
            .is_some_and(|value| !value.is_empty())
    };
    !(has(Setting::AccessKeyId) || (has(Setting::WebIdentityTokenFile) && has(Setting::RoleArn)))
}

/// Returns the error for an invalid S3 setting.
fn invalid_setting(problem: String) -> Error {
    object_store::Error::Generic {
        store: "S3",
        source: problem.into(),
    }
    .into()
}

/// Validates the settings, and builds the S3 client.
#[expect(deprecated, reason = "the node has no other cryptography library")]
fn s3(mut builder: AmazonS3Builder, retries: Retries) -> Result<Arc<dyn ObjectStore>, Error> {
    // The call fails only if a TLS cryptography provider is already installed, which is harmless.
    drop(tokio_rustls::rustls::crypto::ring::default_provider().install_default());
    // `object_store` panics at its first request if one of these values is invalid in a header or a URL. That would crash the node.
    for setting in [
        Setting::AccessKeyId,
        Setting::SecretAccessKey,
        Setting::Token,
        Setting::Region,
        Setting::Endpoint,
        Setting::S3Endpoint,
    ] {
        if let Some(value) = builder.get_config_value(&setting) {
            let value = value.trim();
            let is_well_formed = match setting {
                Setting::SecretAccessKey => true,
                Setting::Region => value
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)),
                Setting::Endpoint | Setting::S3Endpoint => is_endpoint(value),
                _ => !value.contains(char::is_control),
            };
            if !is_well_formed {
                return Err(invalid_setting(format!(
                    "{} is malformed",
                    setting.as_ref().to_uppercase()
                )));
            }
            builder = builder.with_config(setting, value);
        }
    }
    let value = |setting| builder.get_config_value(&setting);
    if value(Setting::S3Endpoint)
        .or(value(Setting::Endpoint))
        .is_some_and(|url| url.starts_with("http://"))
    {
        if value(Setting::Client(ClientConfigKey::AllowHttp))
            .is_none_or(|allowed| allowed == "false")
        {
            return Err(invalid_setting(
                "an endpoint without TLS needs AWS_ALLOW_HTTP=true".to_owned(),
            ));
        }
        // Plain HTTP with an access key needs no CA certificates. The client skips loading them, because it would otherwise fail to
        // start on a machine that has none.
        if value(Setting::AccessKeyId).is_some() {
            builder = builder.with_config(
                Setting::Client(ClientConfigKey::NoSystemCertificates),
                "true",
            );
        }
    }
    let mut retry = RetryConfig::default();
    if retries == Retries::Command {
        retry.backoff.init_backoff = Duration::from_secs(1);
    }
    let builder = builder.with_http_connector(Connector).with_retry(retry);
    Ok(Arc::new(builder.build()?))
}

/// Whether `text` is an HTTP or HTTPS URL without unusual characters.
fn is_endpoint(text: &str) -> bool {
    let is_allowed_char = |c: char| c.is_ascii_alphanumeric() || "-_.~:/[]".contains(c);
    let rest = text
        .strip_prefix("http://")
        .or(text.strip_prefix("https://"));
    rest.is_some_and(|rest| !rest.starts_with('/') && rest.chars().all(is_allowed_char))
        && reqwest::Url::parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This test builds no client, so it makes no request.
    #[test]
    fn only_a_key_or_a_web_identity_avoids_the_metadata_service() {
        for (settings, want) in [
            (&[][..], true),
            (&[Setting::RoleArn], true),
            (&[Setting::ContainerCredentialsRelativeUri], true),
            (&[Setting::AccessKeyId, Setting::SecretAccessKey], false),
            (&[Setting::RoleArn, Setting::WebIdentityTokenFile], false),
        ] {
            let builder = settings
                .iter()
                .fold(AmazonS3Builder::new(), |builder, setting| {
                    builder.with_config(*setting, "x")
                });
            assert_eq!(asks_metadata_service(&builder), want, "{settings:?}");
        }
    }

    #[test]
    fn malformed_urls_are_refused() {
        for url in ["s3://b", "S3://b/p/q/", "file:///a//b c/"] {
            assert!(url.parse::<Location>().is_ok(), "{url}");
        }
        for url in [
            "/a",
            "file://a",
            "file:///a/../b",
            "s3://",
            "s3://h:9000/b",
            "s3://b/p?region=x",
            "s3://b/../p",
            "gs://b",
        ] {
            assert!(url.parse::<Location>().is_err(), "{url}");
        }
        assert!(is_endpoint("http://[::1]:9000/"));
        for endpoint in [
            "",
            "host:9000",
            "http://a b",
            "http://host:port",
            "http:///host",
        ] {
            assert!(!is_endpoint(endpoint), "{endpoint}");
        }
    }
}
