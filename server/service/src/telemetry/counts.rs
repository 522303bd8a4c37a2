//! The counters of gRPC calls, for the node and for each Raft group. `calls.rs` updates them, and the metrics pages export them.
//!
//! A method's counters are allocated at its first call.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use parking_lot::{Mutex, RwLock};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use tonic::Code;

/// The upper bounds of the latency histogram's buckets, in seconds.
const BUCKET_SECONDS: [f64; 14] = [
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
    f64::INFINITY,
];
/// The number of gRPC's status codes.
const CODES: usize = 17;

/// The labels of a method's series.
#[derive(Debug)]
pub(super) struct MethodLabels {
    pub service: String,
    pub method: String,
    /// The label `grpc_type`, such as `unary` or `bidi_stream`.
    pub kind: &'static str,
}

#[derive(Debug, Clone, Default)]
struct MethodCounts {
    started: u64,
    /// The finished calls, by status code.
    handled: [u64; CODES],
    /// The latency histogram of unary calls.
    buckets: [u64; BUCKET_SECONDS.len()],
    /// The sum of those latencies.
    seconds: f64,
}

/// The counters of each method that was called. They are exported as the series `grpc_server_*`.
#[derive(Debug, Default)]
pub(crate) struct CallCounts(Mutex<Vec<(Arc<MethodLabels>, MethodCounts)>>);

/// The counters of one group's client traffic at this node, since the node's start.
#[derive(Debug, Default)]
pub(crate) struct GroupCounts {
    pub calls: Arc<CallCounts>,
    pub received_bytes: AtomicU64,
    pub sent_bytes: AtomicU64,
    pub failed_proposals: AtomicU64,
    /// The reads that waited long for their read index.
    pub slow_read_indexes: AtomicU64,
    /// The learners that were promoted.
    pub promotions: AtomicU64,
    pub health_successes: AtomicU64,
    pub health_failures: AtomicU64,
}

/// The counters of all groups.
#[derive(Debug, Default)]
pub(crate) struct CountsByGroup(RwLock<HashMap<GroupId, Arc<GroupCounts>>>);

impl CountsByGroup {
    /// Returns a group's counters, or `None` if the group does not exist. The counters of deleted groups are
    /// dropped as new ones are added.
    pub fn of(&self, group: GroupId, exists: impl Fn(GroupId) -> bool) -> Option<Arc<GroupCounts>> {
        if let Some(counts) = self.0.read().get(&group) {
            return Some(Arc::clone(counts));
        }
        exists(group).then(|| {
            let mut all = self.0.write();
            // Deleted groups are pruned only when the map is full. Reserving spare capacity afterwards keeps that scan rare.
            if all.len() == all.capacity() {
                all.retain(|group, _| exists(*group));
                let kept = all.len();
                all.reserve(kept);
            }
            Arc::clone(all.entry(group).or_default())
        })
    }
}

impl CallCounts {
    /// Returns how many calls of a method have started, and how many have ended.
    pub fn started_and_ended(&self, method: &str) -> (u64, u64) {
        let all = self.0.lock();
        let found = all.iter().find(|(labels, _)| labels.method == method);
        found.map_or((0, 0), |(_, counts)| {
            (counts.started, counts.handled.iter().sum())
        })
    }

    fn update(&self, method: &Arc<MethodLabels>, update: impl FnOnce(&mut MethodCounts)) {
        let mut all = self.0.lock();
        let position = all
            .iter()
            .position(|(labels, _)| Arc::ptr_eq(labels, method));
        let index = position.unwrap_or_else(|| {
            all.reserve_exact(1);
            all.push((Arc::clone(method), MethodCounts::default()));
            all.len() - 1
        });
        update(&mut all[index].1);
    }

    pub(super) fn on_start(&self, method: &Arc<MethodLabels>) {
        self.update(method, |counts| counts.started += 1);
    }

    /// Counts a finished call. `time` is the latency of a unary call, and `None` for a stream.
    pub(super) fn on_end(&self, method: &Arc<MethodLabels>, code: Code, time: Option<Duration>) {
        self.update(method, |counts| {
            counts.handled[code as usize] += 1;
            if let Some(seconds) = time.map(|time| time.as_secs_f64()) {
                counts.buckets
                    [BUCKET_SECONDS.partition_point(|upper_bound| *upper_bound < seconds)] += 1;
                counts.seconds += seconds;
            }
        });
    }
}

impl MethodLabels {
    fn labels(&self) -> Vec<(&'static str, String)> {
        vec![
            ("grpc_service", self.service.clone()),
            ("grpc_method", self.method.clone()),
            ("grpc_type", self.kind.to_owned()),
        ]
    }
}

impl Collector for CallCounts {
    fn encode(&self, mut out: DescriptorEncoder) -> std::fmt::Result {
        let all = self.0.lock().clone();
        let help = "Calls that have begun.";
        let mut started =
            out.encode_descriptor("grpc_server_started", help, None, MetricType::Counter)?;
        for (method, counts) in &all {
            let labels = method.labels();
            let mut series = started.encode_family(&labels)?;
            series.encode_counter::<NoLabelSet, _, u64>(&counts.started, None)?;
        }
        let help = "Calls that have ended, by their code.";
        let mut handled =
            out.encode_descriptor("grpc_server_handled", help, None, MetricType::Counter)?;
        for (method, counts) in &all {
            let by_code = (0..).map(Code::from_i32).zip(&counts.handled);
            for (code, count) in by_code.filter(|(code, count)| *code == Code::Ok || **count > 0) {
                let mut labels = method.labels();
                labels.push(("grpc_code", code_name(code)));
                let mut series = handled.encode_family(&labels)?;
                series.encode_counter::<NoLabelSet, _, u64>(count, None)?;
            }
        }
        let help = "Time from a request to its answer, of calls with one answer.";
        let mut times = out.encode_descriptor(
            "grpc_server_handling_seconds",
            help,
            None,
            MetricType::Histogram,
        )?;
        for (method, counts) in &all {
            let buckets: Vec<_> = BUCKET_SECONDS.into_iter().zip(counts.buckets).collect();
            let (labels, count) = (method.labels(), counts.buckets.iter().sum());
            let mut series = times.encode_family(&labels)?;
            series.encode_histogram::<NoLabelSet>(counts.seconds, count, &buckets, None)?;
        }
        Ok(())
    }
}

/// Returns the name of a status code as gRPC for Go spells it.
fn code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    use super::*;

    /// Prometheus computes no quantile of a histogram without this bucket.
    #[test]
    fn the_last_bucket_of_the_latencies_is_infinite() {
        let method = Arc::new(MethodLabels {
            service: "KV".to_owned(),
            method: "Put".to_owned(),
            kind: "unary",
        });
        let counts = CallCounts::default();
        counts.on_end(&method, Code::Ok, Some(Duration::from_secs(60)));
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(counts));
        encode(&mut text, &registry).expect("a string takes all");
        let last_bucket = text.lines().rfind(|line| line.contains("_bucket{"));
        assert!(
            last_bucket.is_some_and(|line| line.contains(r#"le="+Inf""#) && line.ends_with(" 1")),
            "{text}"
        );
    }
}
