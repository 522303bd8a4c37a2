//! A bounded queue for diagnostic output, between the threads that log and one thread that writes their lines. It is unrelated to the
//! Raft log.
//!
//! The queue keeps a blocked output from stopping the node. Without the queue, a full pipe or a hanging disk would block each thread
//! that logs, and no client would be served.
//!
//! - Lines keep their order.
//! - A line is dropped and counted if the queue is full. A warning gives the count when the output works again.
//! - Audit lines (events with the target `audit`) have a separate capacity, so other lines never displace them.

use std::io::{self, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// The queue's capacity for each kind of line, ordinary or audit. Further lines of that kind are dropped.
const QUEUE_BYTES: usize = 1 << 20;
/// The maximum time that an exiting process waits for a blocked output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

static PROCESS_QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// The writer for a `tracing` layer.
#[derive(Clone)]
pub struct LogQueue {
    jobs: mpsc::Sender<Job>,
    ordinary: Arc<LineCounters>,
    audit: Arc<LineCounters>,
}

/// The counters for one kind of line.
#[derive(Default)]
struct LineCounters {
    queued_bytes: AtomicUsize,
    dropped: Counter,
    /// The dropped lines that no warning has reported yet.
    unreported: AtomicU64,
}

enum Job {
    /// A line, and the counters of its kind.
    Line(Vec<u8>, Arc<LineCounters>),
    /// A function to run on the writing thread.
    Call(Box<dyn FnOnce() + Send>),
}

impl LogQueue {
    /// Starts the queue of this process. A second call fails.
    pub fn start(output: impl for<'a> MakeWriter<'a> + Send + 'static) -> io::Result<Self> {
        let queue = Self::spawn(output)?;
        match PROCESS_QUEUE.set(queue.clone()) {
            Ok(()) => Ok(queue),
            Err(_) => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }

    /// Returns the queue of this process, if it was started.
    pub fn of_process() -> Option<&'static Self> {
        PROCESS_QUEUE.get()
    }

    fn spawn(output: impl for<'a> MakeWriter<'a> + Send + 'static) -> io::Result<Self> {
        let (jobs, job_receiver) = mpsc::channel();
        let queue = Self {
            jobs,
            ordinary: Arc::default(),
            audit: Arc::default(),
        };
        let ordinary = Arc::clone(&queue.ordinary);
        let audit = Arc::clone(&queue.audit);
        thread::Builder::new()
            .name("log-lines".to_owned())
            .spawn(move || write_lines(job_receiver, &output, &ordinary, &audit))?;
        Ok(queue)
    }

    /// Runs `print` on the writing thread, after the queued lines. Such a job bypasses the capacity limit, so calls must be rare.
    pub fn defer(&self, print: impl FnOnce() + Send + 'static) {
        self.send(Job::Call(Box::new(print)));
    }

    /// Waits until the queued lines are written, but for at most `FLUSH_TIMEOUT`.
    pub fn flush(&self) {
        self.flush_within(FLUSH_TIMEOUT);
    }

    fn flush_within(&self, timeout: Duration) {
        // The job drops the sender, which ends the wait.
        let (done_sender, done_receiver) = mpsc::channel::<()>();
        self.defer(move || drop(done_sender));
        done_receiver.recv_timeout(timeout).ok(); // a blocked output cannot be reported
    }

    fn send(&self, job: Job) {
        self.jobs.send(job).ok(); // the thread ends only by a panic, which ends the process
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "dropped_log_lines",
            "Log lines, apart from the audit's, that a blocked or failing output has lost",
            self.ordinary.dropped.clone(),
        );
        registry.register(
            "dropped_audit_lines",
            "Audit lines that a blocked or failing output has lost",
            self.audit.dropped.clone(),
        );
    }
}

impl LineCounters {
    fn on_dropped(&self) {
        self.dropped.inc();
        self.unreported.fetch_add(1, Relaxed);
    }
}

/// The loop of the writing thread.
fn write_lines(
    jobs: mpsc::Receiver<Job>,
    output: &impl for<'a> MakeWriter<'a>,
    ordinary: &LineCounters,
    audit: &LineCounters,
) {
    for job in jobs {
        match job {
            Job::Call(call) => call(),
            Job::Line(line, counters) => {
                let written = output.make_writer().write_all(&line);
                counters.queued_bytes.fetch_sub(line.len(), Relaxed);
                match written {
                    Ok(()) => report_drops(ordinary, audit),
                    Err(_) => counters.on_dropped(),
                }
            }
        }
    }
}

/// Logs a warning about dropped lines. The warning goes through the queue too, so it is postponed while the queue
/// is over half full.
fn report_drops(ordinary: &LineCounters, audit: &LineCounters) {
    if ordinary.queued_bytes.load(Relaxed) > QUEUE_BYTES / 2 {
        return;
    }
    let lines = ordinary.unreported.swap(0, Relaxed);
    let audit_lines = audit.unreported.swap(0, Relaxed);
    if lines > 0 || audit_lines > 0 {
        tracing::warn!(
            lines,
            audit_lines,
            "log lines were dropped, because their output was blocked or failed"
        );
    }
}

/// Queues each write as one line. `tracing` writes each event with one call.
pub struct LineWriter<'a> {
    queue: &'a LogQueue,
    counters: &'a Arc<LineCounters>,
}

impl Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let queued = &self.counters.queued_bytes;
        if queued.load(Relaxed) < QUEUE_BYTES {
            queued.fetch_add(line.len(), Relaxed);
            let job = Job::Line(line.to_vec(), Arc::clone(self.counters));
            self.queue.send(job);
        } else {
            self.counters.on_dropped();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        LineWriter {
            queue: self,
            counters: &self.ordinary,
        }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        let counters = match event.target() {
            "audit" => &self.audit,
            _ => &self.ordinary,
        };
        LineWriter {
            queue: self,
            counters,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{File, read_to_string};

    use super::*;

    #[test]
    fn a_blocked_output_drops_the_excess_and_keeps_audit_lines() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let queue = LogQueue::spawn(file.reopen()?)?;
        let (unblock, blocked) = mpsc::channel();
        queue.defer(move || blocked.recv().expect("the test unblocks it"));
        let fitting = QUEUE_BYTES / 1024;
        let line = |number: usize| format!("{number:1023}\n");
        for number in 0..fitting + 7 {
            queue.make_writer().write_all(line(number).as_bytes())?;
        }
        let subscriber = tracing_subscriber::fmt().with_writer(queue.clone());
        tracing::subscriber::with_default(subscriber.finish(), || {
            tracing::info!(target: "audit", "an operator's call");
        });
        queue.flush_within(Duration::ZERO);
        assert_eq!(queue.ordinary.dropped.get(), 7);
        assert_eq!(queue.audit.dropped.get(), 0);

        unblock.send(()).expect("the thread waits");
        queue.flush_within(Duration::MAX);
        let written = read_to_string(file.path())?;
        let kept: String = (0..fitting).map(line).collect();
        let rest = written.strip_prefix(&kept).expect("the order stays");
        assert!(rest.contains("an operator's call"), "{rest}");
        assert_eq!(queue.ordinary.queued_bytes.load(Relaxed), 0);
        assert_eq!(queue.ordinary.unreported.load(Relaxed), 0);
        Ok(())
    }

    #[test]
    fn a_line_whose_write_fails_counts_as_dropped() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let queue = LogQueue::spawn(File::open(file.path())?)?;
        queue.make_writer().write_all(b"a line\n")?;
        queue.flush_within(Duration::MAX);
        assert_eq!(queue.ordinary.dropped.get(), 1);
        Ok(())
    }
}
