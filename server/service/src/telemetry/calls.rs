//! Counts gRPC calls and their status codes, in the series that etcd's dashboards expect.
//!
//! The dispatcher (`net/dispatch.rs`) reports each call here. The Prometheus series of a method appear only after its first call.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderMap, Response};
use http_body_util::BodyExt;
use multiraft_proto::descriptor_pool;
use prometheus_client::registry::Registry;
use tonic::body::Body;
use tonic::{Code, Status};

use super::counts::{CallCounts, GroupCounts, MethodLabels};

/// The node's metrics of gRPC calls.
#[derive(Debug)]
pub struct CallMetrics {
    /// Each method's labels and whether it is a streaming method, by request path.
    methods: HashMap<String, (Arc<MethodLabels>, bool)>,
    counts: Arc<CallCounts>,
}

impl Default for CallMetrics {
    fn default() -> Self {
        let services = descriptor_pool().services();
        let all = services.flat_map(|service| service.methods().collect::<Vec<_>>());
        let methods = all.map(|method| {
            let service = method.parent_service().full_name();
            let path = format!("/{service}/{}", method.name());
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (false, false) => "unary",
                (false, true) => "server_stream",
                (true, false) => "client_stream",
                (true, true) => "bidi_stream",
            };
            let labels = MethodLabels {
                service: service.to_owned(),
                method: method.name().to_owned(),
                kind,
            };
            (path, (Arc::new(labels), kind != "unary"))
        });
        Self {
            methods: methods.collect(),
            counts: Arc::default(),
        }
    }
}

impl CallMetrics {
    /// Registers the counters under the standard `grpc_server_*` names.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(Arc::clone(&self.counts)));
    }

    /// Counts the start of a call. Returns `None` if `path` is not a known method.
    pub fn begin(&self, path: &str) -> Option<Call> {
        self.begin_for(path, None)
    }

    /// Like [`Self::begin`], and also counts the call for `group`.
    pub(crate) fn begin_for(&self, path: &str, group: Option<&GroupCounts>) -> Option<Call> {
        let (method, is_stream) = self.methods.get(path)?.clone();
        let group_counts = group.map(|group| Arc::clone(&group.calls));
        let counts = [Some(Arc::clone(&self.counts)), group_counts];
        for counts in counts.iter().flatten() {
            counts.on_start(&method);
        }
        Some(Call {
            method,
            is_stream,
            counts,
            started_at: Instant::now(),
            code: Code::Cancelled,
        })
    }
}

/// A call in progress. If it is dropped before its response ends, it counts as cancelled by the client.
pub struct Call {
    method: Arc<MethodLabels>,
    is_stream: bool,
    /// The counters of the node, and those of the Raft group that the call addresses, if any.
    counts: [Option<Arc<CallCounts>>; 2],
    started_at: Instant,
    /// The status code that is counted when the call is dropped.
    code: Code,
}

impl Call {
    /// Ends the call. Dropping `self` counts it with this code.
    fn end(mut self, code: Code) {
        self.code = code;
    }

    /// Tracks the call until its response ends, so that its final status is counted.
    pub fn follow(mut self, response: Response<Body>) -> Response<Body> {
        if let Some(code) = code_in(response.headers()) {
            self.code = code;
            response
        } else if self.is_stream {
            response.map(|body| on_end(body, move |code| self.end(code)))
        } else {
            self.code = Code::Ok; // a failed unary call has its status in the headers
            response
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let time = (!self.is_stream).then(|| self.started_at.elapsed());
        for counts in self.counts.iter().flatten() {
            counts.on_end(&self.method, self.code, time);
        }
    }
}

/// Returns the gRPC status code in headers or trailers.
pub(crate) fn code_in(headers: &HeaderMap) -> Option<Code> {
    let code = headers.get(Status::GRPC_STATUS)?;
    Some(Code::from_bytes(code.as_bytes()))
}

/// Wraps a response body so that `end` is called with its final status. If the client disconnects first, `end` is dropped
/// without being called.
pub(crate) fn on_end(body: Body, end: impl FnOnce(Code) + Send + 'static) -> Body {
    let mut end = Some(end);
    Body::new(body.inspect_frame(move |frame| {
        if let Some(code) = frame.trailers_ref().and_then(code_in)
            && let Some(end) = end.take()
        {
            end(code);
        }
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use bytes::Bytes;
    use prometheus_client::encoding::text::encode;

    use super::*;

    fn lines(metrics: &CallMetrics) -> Vec<String> {
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let lines = lines.filter(|line| !line.contains("seconds"));
        lines.map(str::to_owned).collect()
    }

    fn failed(code: Code) -> Response<Body> {
        Status::new(code, "").into_http()
    }

    #[test]
    fn calls_are_counted_by_how_they_end() {
        let metrics = CallMetrics::default();
        assert!(metrics.begin("/health").is_none());
        assert_eq!(lines(&metrics), [""; 0], "nobody has called");
        let begin = || metrics.begin("/etcdserverpb.KV/Put").unwrap();
        drop(begin().follow(Response::default()));
        drop(begin().follow(Response::default()));
        drop(begin().follow(failed(Code::ResourceExhausted)));
        drop(begin()); // the client has gone
        let put = r#"grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_type="unary""#;
        let mut reported = lines(&metrics);
        reported.sort();
        let ended = |code, count| {
            format!("grpc_server_handled_total{{{put},grpc_code=\"{code}\"}} {count}")
        };
        let want = [
            ended("Canceled", 1),
            ended("OK", 2),
            ended("ResourceExhausted", 1),
            format!("grpc_server_started_total{{{put}}} 4"),
        ];
        assert_eq!(reported, want);
    }

    #[test]
    fn a_stream_is_counted_when_it_fails_or_its_client_disconnects() {
        let metrics = CallMetrics::default();
        let begin = || metrics.begin("/etcdserverpb.Watch/Watch").unwrap();
        let messages = tokio_stream::pending::<Result<Bytes, Status>>();
        let messages = Body::new(axum::body::Body::from_stream(messages));
        let open = begin().follow(Response::new(messages));
        let has = |code: &str| lines(&metrics).iter().any(|line| line.contains(code));
        assert!(!has("Canceled"));
        drop(open);
        assert!(has("Canceled"));
        drop(begin().follow(failed(Code::Unavailable)));
        assert!(has("Unavailable"));
    }
}
