//! Keeps statistics of recent requests, and *traces* of slow requests. A trace has the time that a request spent in each stage.
//!
//! Admission control records the finished requests. The web console and the OpenTelemetry exporter read the results. No key or value is
//! recorded.

pub(crate) mod otlp;

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use hdrhistogram::Histogram;
use multiraft_engine::host::Timeline;
use multiraft_engine::types::GroupId;
use multiraft_proto::console::{SlowRequest, Stage};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// The number of slow requests whose traces are kept.
const MAX_SLOW_REQUESTS: usize = 256;
/// The minimum interval between two traces of one group, so that an overloaded group does not displace the others' traces.
const GROUP_PERIOD: Duration = Duration::from_millis(250);

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A write through the Raft log, with the name of its gRPC method.
    Write(&'static str),
    /// A lease renewal.
    Renewal,
    /// A read of one key.
    Get,
    /// A read of any number of keys.
    Scan,
}

/// The statistics of recent requests, and the traces of the slow ones.
#[derive(Debug, Default)]
pub struct Traces {
    recent: Mutex<Recent>,
    /// The number of slow requests.
    pub(crate) slow: Counter,
}

#[derive(Debug, Default)]
struct Recent {
    /// The duration from which a request counts as slow, or `None` if tracing is disabled.
    threshold: Option<Duration>,
    /// The statistics since the last call of `take_served`.
    served: Served,
    /// The slow requests with their end times, the newest first.
    slow: VecDeque<(Instant, SlowRequest)>,
    /// The number of entries at the front of `slow` that have not been exported to OpenTelemetry yet.
    unexported_count: usize,
}

/// The counts and latencies of the requests that succeeded during an interval.
#[derive(Debug)]
pub(crate) struct Served {
    pub writes: u64,
    pub reads: u64,
    /// The latencies, in microseconds.
    pub micros: Histogram<u64>,
}

impl Default for Served {
    fn default() -> Self {
        // Up to 100 seconds, with two significant digits.
        let micros = Histogram::new_with_max(100_000_000, 2).expect("these bounds are valid");
        Self {
            writes: 0,
            reads: 0,
            micros,
        }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Traces {
    /// Sets the duration from which a request counts as slow. Zero disables the tracing of slow requests.
    pub fn set_threshold(&self, threshold: Duration) {
        self.recent.lock().threshold = Some(threshold).filter(|time| !time.is_zero());
    }

    /// Counts a finished request, and keeps its trace if it was slow. `timeline` has the time at which each stage ended.
    pub(crate) fn record(
        &self,
        group: GroupId,
        kind: Kind,
        timeline: &Timeline,
        end: Instant,
        has_failed: bool,
    ) {
        let time = end - timeline.begin();
        let mut recent = self.recent.lock();
        let (call, count) = match kind {
            Kind::Write(call) => (call, &mut recent.served.writes),
            Kind::Renewal => ("LeaseKeepAlive", &mut recent.served.writes),
            Kind::Get | Kind::Scan => ("Range", &mut recent.served.reads),
        };
        if !has_failed {
            *count += 1;
            recent.served.micros.saturating_record(micros(time));
        }
        if recent.threshold.is_none_or(|threshold| time < threshold) {
            return;
        }
        self.slow.inc();
        // A group gets at most one trace in each `GROUP_PERIOD`.
        let mut within_period = recent
            .slow
            .iter()
            .take_while(|(at, _)| end - *at < GROUP_PERIOD);
        if within_period.any(|(_, request)| request.group_id == group.0) {
            return;
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let stages = timeline.stages(end).into_iter();
        let request = SlowRequest {
            begin_micros: micros(now.saturating_sub(time)),
            node_id: 0, // the console fills this in
            group_id: group.0,
            call: call.to_owned(),
            has_failed,
            stages: stages
                .map(|(name, time)| Stage {
                    name: name.to_owned(),
                    micros: micros(time),
                })
                .collect(),
        };
        recent.slow.truncate(MAX_SLOW_REQUESTS - 1);
        recent.slow.push_front((end, request));
        recent.unexported_count = MAX_SLOW_REQUESTS.min(recent.unexported_count + 1);
    }

    /// Returns the statistics since the previous call, and resets them.
    pub(crate) fn take_served(&self) -> Served {
        std::mem::take(&mut self.recent.lock().served)
    }

    /// Returns up to `limit` slow requests, the newest first.
    pub(crate) fn newest(&self, limit: usize) -> Vec<SlowRequest> {
        self.recent.lock().newest(limit)
    }

    /// Returns the slow requests that were recorded since the previous call, for the OpenTelemetry exporter.
    fn take_new(&self) -> Vec<SlowRequest> {
        let mut recent = self.recent.lock();
        let count = std::mem::take(&mut recent.unexported_count);
        recent.newest(count)
    }
}

impl Recent {
    fn newest(&self, limit: usize) -> Vec<SlowRequest> {
        self.slow
            .iter()
            .take(limit)
            .map(|(_, request)| request.clone())
            .collect()
    }
}
