//! Exports slow requests to an OpenTelemetry collector, as one span per request with a child span for each stage.
//!
//! If the collector is down, traces are lost, but no request is delayed.

use std::time::Duration;

use multiraft_engine::types::NodeId;
use multiraft_proto::console::SlowRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};
use tonic::transport::{Channel, Endpoint};

use super::Traces;

const EXPORT_PERIOD: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a lazily connected channel to a collector. With https, the collector's certificate must be from a CA
/// that the system trusts.
pub fn connect(url: &str) -> Result<Channel, tonic::transport::Error> {
    Ok(Endpoint::new(url.to_owned())?
        .connect_timeout(TIMEOUT)
        .timeout(TIMEOUT)
        .connect_lazy())
}

/// Like [`connect`], but only logs a failure, such as on a machine without CA certificates. The node then runs without exporting.
pub(crate) fn connect_or_warn(url: &str) -> Option<Channel> {
    let warn = |error: &tonic::transport::Error| {
        let cause = std::error::Error::source(error).map_or(error.to_string(), ToString::to_string);
        tracing::warn!(
            cause,
            "no traces are sent to --otlp-endpoint; https needs the package ca-certificates or SSL_CERT_FILE, and a restart"
        );
    };
    connect(url).inspect_err(warn).ok()
}

/// Exports new traces periodically, until the future is dropped.
pub async fn export(traces: &Traces, node: NodeId, collector: Channel) {
    let mut client = TraceServiceClient::new(collector);
    let attributes = vec![
        attribute("service.name", &"multiraft"),
        attribute("service.version", &env!("CARGO_PKG_VERSION")),
        attribute("service.instance.id", &node),
    ];
    let resource = Resource {
        attributes,
        ..Resource::default()
    };
    let mut is_failing = false;
    loop {
        tokio::time::sleep(EXPORT_PERIOD).await;
        let spans: Vec<_> = traces.take_new().into_iter().flat_map(spans).collect();
        if spans.is_empty() {
            continue;
        }
        let resource_spans = vec![ResourceSpans {
            resource: Some(resource.clone()),
            scope_spans: vec![ScopeSpans {
                spans,
                ..ScopeSpans::default()
            }],
            ..ResourceSpans::default()
        }];
        let sent = client
            .export(ExportTraceServiceRequest { resource_spans })
            .await;
        // Warn only about the first failure in a row.
        if !std::mem::replace(&mut is_failing, sent.is_err())
            && let Err(status) = sent
        {
            tracing::warn!(%status, "traces are lost until the collector at --otlp-endpoint takes them");
        }
    }
}

/// Returns the spans of a request's stages, and their parent span.
fn spans(request: SlowRequest) -> Vec<Span> {
    let span_id = || rand::random::<[u8; 8]>().to_vec();
    let mut parent = Span {
        trace_id: rand::random::<[u8; 16]>().to_vec(),
        span_id: span_id(),
        name: request.call,
        kind: SpanKind::Server.into(),
        start_time_unix_nano: request.begin_micros * 1000,
        end_time_unix_nano: request.begin_micros * 1000,
        attributes: vec![attribute("multiraft.group", &request.group_id)],
        status: request.has_failed.then(|| Status {
            code: StatusCode::Error.into(),
            message: String::new(),
        }),
        ..Span::default()
    };
    let mut spans = Vec::new();
    for stage in request.stages {
        let begin = parent.end_time_unix_nano;
        parent.end_time_unix_nano += stage.micros * 1000;
        spans.push(Span {
            trace_id: parent.trace_id.clone(),
            span_id: span_id(),
            parent_span_id: parent.span_id.clone(),
            name: stage.name,
            kind: SpanKind::Internal.into(),
            start_time_unix_nano: begin,
            end_time_unix_nano: parent.end_time_unix_nano,
            ..Span::default()
        });
    }
    spans.push(parent);
    spans
}

fn attribute(key: &str, value: &impl ToString) -> KeyValue {
    let value = Some(Value::StringValue(value.to_string()));
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value }),
        ..KeyValue::default()
    }
}
