//! An S3 server in memory, whose requests fail on demand. It takes no multipart upload.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use multiraft_server_backup::name::{Name, Piece};
use multiraft_server_backup::time::Time;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The timeout of the clients' requests.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The server's treatment of the upload of a base.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Bases {
    #[default]
    Accepted,
    Denied,
    /// Each attempt takes this time, and gets "503 `SlowDown`" until a slice that continues the base has arrived.
    Slow(Duration),
}

/// How the server treats requests.
#[derive(Debug, Default, Clone)]
pub struct Mood {
    /// The share of requests that get "503 `SlowDown`".
    pub throttled: f64,
    /// All requests get it until then.
    pub busy_until: Option<Instant>,
    /// So many of the next requests get no response.
    pub unanswered: u32,
    pub denies_uploads: bool,
    pub bases: Bases,
    /// As with Object Lock, an upload needs a checksum.
    pub needs_checksums: bool,
}

pub struct Bucket {
    address: SocketAddr,
    pub mood: Mutex<Mood>,
    objects: Mutex<BTreeMap<String, (Bytes, Time)>>,
    rng: Mutex<SmallRng>,
}

impl Bucket {
    pub async fn start(seed: u64, tasks: &mut JoinSet<()>) -> std::io::Result<Arc<Self>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let bucket = Arc::new(Self {
            address: listener.local_addr()?,
            mood: Mutex::default(),
            objects: Mutex::default(),
            rng: SmallRng::seed_from_u64(seed).into(),
        });
        let routes = Router::new().fallback(serve);
        let routes = routes.layer(DefaultBodyLimit::disable());
        let routes = routes.with_state(Arc::clone(&bucket));
        tasks.spawn(async move { drop(axum::serve(listener, routes).await) });
        Ok(bucket)
    }

    /// The variables with which a program reaches it.
    pub fn environment(&self) -> Vec<(&'static str, OsString)> {
        let variables = [
            ("AWS_ENDPOINT", format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_ACCESS_KEY_ID", "dummy".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "dummy".to_owned()),
            ("AWS_TIMEOUT", format!("{}s", TIMEOUT.as_secs())),
            ("NO_PROXY", "*".to_owned()),
        ];
        variables.map(|(name, value)| (name, value.into())).into()
    }

    /// Removes an object, or flips one of its bits. The first base of a group has no substitute, and is spared.
    pub fn lose_one(&self, rng: &mut SmallRng) -> String {
        let mut objects = self.objects.lock();
        let mut folders = BTreeMap::<&str, Vec<&String>>::new();
        for name in objects.keys() {
            let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
            folders.entry(folder).or_default().push(name);
        }
        // A restore needs the last objects of a folder most.
        let last = folders.iter().flat_map(|(folder, names)| {
            let spared = usize::from(folder.ends_with("/base"));
            names[spared..].iter().rev().take(2)
        });
        let name = (*last.choose(rng).expect("the bucket has records")).clone();
        let (bytes, time) = objects.remove(&name).expect("it was listed");
        if rng.random() {
            return format!("{name} is removed");
        }
        let (mut bytes, place) = (bytes.to_vec(), rng.random_range(0..bytes.len()));
        bytes[place] ^= 1;
        objects.insert(name.clone(), (bytes.into(), time));
        format!("byte {place} of {name} is changed")
    }

    pub fn names(&self) -> BTreeSet<String> {
        self.objects.lock().keys().cloned().collect()
    }

    /// Whether `name` is a base that no stored slice continues.
    fn is_lone_base(&self, name: &str) -> bool {
        // A name begins with the prefix and the cluster's folder.
        let parse = |name: &str| Piece::parse(name.splitn(3, '/').nth(2)?);
        parse(name).filter(Piece::is_base).is_some_and(|base| {
            let objects = self.objects.lock();
            let mut pieces = objects.keys().filter_map(|name| parse(name));
            !pieces
                .any(|it| !it.is_base() && it.timeline == base.timeline && it.from == base.revision)
        })
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let field = |name| query.get(name).map_or("", String::as_str);
        let (prefix, mut rows) = (field("prefix"), BTreeSet::new());
        for (name, (bytes, time)) in &*self.objects.lock() {
            let rest = name.strip_prefix(prefix);
            let Some(rest) = rest.filter(|_| **name > *field("start-after")) else {
                continue;
            };
            rows.insert(match rest.split_once('/').filter(|_| query.contains_key("delimiter")) {
                Some((folder, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{name}</Key><Size>{}</Size><LastModified>{time}</LastModified></Contents>",
                    bytes.len()
                ),
            });
        }
        format!(
            "<ListBucketResult>{}</ListBucketResult>",
            String::from_iter(rows)
        )
    }

    fn delete(&self, body: &str) -> String {
        let mut rows = String::new();
        for (name, _) in body.split("<Key>").filter_map(|it| it.split_once("</Key>")) {
            self.objects.lock().remove(name);
            write!(rows, "<Deleted><Key>{name}</Key></Deleted>").expect("a String takes all");
        }
        format!("<DeleteResult>{rows}</DeleteResult>")
    }

    fn get(&self, name: &str, headers: &HeaderMap) -> Option<Response> {
        let bytes = self.objects.lock().get(name)?.0.clone();
        let range = headers.get(header::RANGE)?.to_str().ok()?;
        let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
        let (first, last): (usize, usize) = (first.parse().ok()?, last.parse().ok()?);
        let last = last.min(bytes.len() - 1);
        let range = format!("bytes {first}-{last}/{}", bytes.len());
        let headers = [(header::CONTENT_RANGE, range)];
        Some(
            (
                StatusCode::PARTIAL_CONTENT,
                headers,
                bytes.slice(first..=last),
            )
                .into_response(),
        )
    }
}

fn error(status: StatusCode, code: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code></Error>")).into_response()
}

async fn serve(
    State(bucket): State<Arc<Bucket>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let mood = {
        let mut mood = bucket.mood.lock();
        let before = mood.clone();
        mood.unanswered = mood.unanswered.saturating_sub(1);
        before
    };
    if mood.unanswered > 0 {
        tokio::time::sleep(2 * TIMEOUT).await;
    }
    if mood.busy_until > Some(Instant::now()) || bucket.rng.lock().random_bool(mood.throttled) {
        return error(StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
    }
    // The names of a backup have no other character that needs escaping.
    let query = uri.query().unwrap_or_default().replace("%2F", "/");
    let pairs = query
        .split('&')
        .map(|it| it.split_once('=').unwrap_or((it, "")));
    let query: BTreeMap<_, _> = pairs.map(|(a, b)| (a.to_owned(), b.to_owned())).collect();
    let name = uri.path().splitn(3, '/').nth(2).unwrap_or_default();
    let lacks_checksum = mood.needs_checksums && !headers.contains_key("x-amz-checksum-sha256");
    let is_base = method == Method::PUT && name.contains("/base/");
    if is_base && let Bases::Slow(time) = mood.bases {
        tokio::time::sleep(time).await;
        if bucket.is_lone_base(name) {
            return error(StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
        }
    }
    let is_denied =
        mood.denies_uploads || lacks_checksum || (is_base && mood.bases == Bases::Denied);
    match method {
        Method::GET if query.contains_key("list-type") => bucket.list(&query).into_response(),
        Method::GET => (bucket.get(name, &headers))
            .unwrap_or_else(|| error(StatusCode::NOT_FOUND, "NoSuchKey")),
        Method::POST if query.contains_key("delete") => {
            let body = String::from_utf8_lossy(&body);
            bucket.delete(&body).into_response()
        }
        Method::PUT if is_denied => error(StatusCode::FORBIDDEN, "AccessDenied"),
        Method::PUT => {
            let object = (body, Time::now());
            bucket.objects.lock().insert(name.to_owned(), object);
            [(header::ETAG, "\"1\"")].into_response()
        }
        _ => error(StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
    }
}
