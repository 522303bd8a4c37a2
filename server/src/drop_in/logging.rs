//! Sets up the diagnostic log of `multiraft etcd`, with etcd's `--log-outputs` and the field names of etcd's JSON lines.

use std::fs::OpenOptions;
use std::io;

use clap::ValueEnum;
use multiraft_server_service::config::args::{LogFormat, LoggingArgs};
use multiraft_server_service::telemetry::log_queue::LogQueue;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{self, FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::prelude::*;
use tracing_subscriber::registry::LookupSpan;

use super::flags::Flags;

/// The log's level, format and outputs.
#[derive(Debug)]
pub(super) struct Logging {
    args: LoggingArgs,
    outputs: Vec<String>,
}

impl Logging {
    /// Reads `--log-level`, `--log-format` and `--log-outputs`.
    pub(super) fn of(flags: &Flags) -> Result<Self, String> {
        let format = flags.read("log-format", |text| LogFormat::from_str(text, true))?;
        let args = LoggingArgs {
            log_level: match flags.text("log-level") {
                Some("debug") => "info,multiraft=debug", // at `debug`, the libraries would log every network frame
                level => level.unwrap_or("info"),
            }
            .to_owned(),
            log_format: format.unwrap_or(LogFormat::Json),
        };
        args.check()?;
        Ok(Self {
            args,
            outputs: flags.list("log-outputs"),
        })
    }

    /// Starts logging. Standard error is used in place of the systemd journal, and in place of a file that cannot be opened.
    pub(super) fn start(&self) -> Result<(), String> {
        let (mut writer, mut open_errors) = (BoxMakeWriter::new(io::sink), Vec::new());
        let mut has_stderr = self.outputs.is_empty();
        for output in &self.outputs {
            match &**output {
                "default" | "stderr" | "systemd/journal" => has_stderr = true,
                "stdout" => writer = BoxMakeWriter::new(writer.and(io::stdout)),
                path => match OpenOptions::new()
                    .append(true)
                    .create(true)
                    .open(path.trim_start_matches("file://"))
                {
                    Ok(file) => writer = BoxMakeWriter::new(writer.and(file)),
                    Err(error) => open_errors.push(format!("--log-outputs {path}: {error}")),
                },
            }
        }
        if has_stderr || !open_errors.is_empty() {
            writer = BoxMakeWriter::new(writer.and(io::stderr));
        }
        // The audit log records administrative calls and refused clients.
        let default_audit_level = LevelFilter::OFF;
        let subscriber =
            tracing_subscriber::registry().with(self.args.filter(default_audit_level)?);
        // The queue passes the lines to a thread that writes them.
        let queue = LogQueue::start(writer).map_err(|error| format!("the log: {error}"))?;
        let lines = fmt::layer()
            .log_internal_errors(false)
            .with_ansi(false)
            .with_writer(queue);
        match self.args.log_format {
            LogFormat::Text => subscriber.with(lines).init(),
            LogFormat::Json => subscriber.with(lines.event_format(JsonLine)).init(),
        }
        for open_error in open_errors {
            tracing::warn!("{open_error}");
        }
        Ok(())
    }
}

/// Formats an event as one flat JSON object, with `level`, `ts`, `caller`, `msg` and the event's own fields.
struct JsonLine;

impl<S, N> FormatEvent<S, N> for JsonLine
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let level = event.metadata().level().as_str().to_ascii_lowercase();
        write!(out, r#"{{"level":"{level}","ts":""#)?;
        SystemTime.format_time(&mut out)?;
        write!(
            out,
            r#"","caller":{}"#,
            Value::from(event.metadata().target())
        )?;
        let mut collector = FieldCollector { fields: Vec::new() };
        event.record(&mut collector);
        for (name, value) in collector.fields {
            write!(
                out,
                r#","{}":{value}"#,
                if name == "message" { "msg" } else { name }
            )?;
        }
        writeln!(out, "}}")
    }
}

/// Collects the names and values of an event's fields.
struct FieldCollector {
    fields: Vec<(&'static str, Value)>,
}

impl Visit for FieldCollector {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
