//! Runs `multiraft top`, which shows the overview page of the web console in a terminal.
//!
//! The data comes from one node. If the cluster has a *directory* (a Raft group that stores its metadata), the screen also shows
//! the directory's report of the cluster's state, called the *survey*.

mod check;
mod directory;
mod lines;

use std::io::{IsTerminal, Write, stdout};
use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use crossterm::{cursor, execute, queue, terminal};
use multiraft_proto::cluster::{SurveyRequest, SurveyResponse};
use multiraft_proto::console::{
    Activity, Health, Node, OverviewRequest, OverviewResponse, Problem,
};
use multiraft_server_client::{Client, Error, Options};
use multiraft_server_service::api::console::merge::{is_directory, unpack};
use owo_colors::{AnsiColors, OwoColorize, Stream};

pub(super) use self::check::check;
use self::lines::{clipped, wrapped};
use crate::cli::output::print_data;
use crate::cli::wrap::terminal_width;
use crate::cli::{ConnectionArgs, Failure, escape};
use crate::stop::StopSignals;

const REFRESH_PERIOD: Duration = Duration::from_secs(2);
/// Upper bound for the lines of the health map, which has one character for each group. If the groups do not fit, a character
/// stands for several of them, and shows their worst state.
const MAP_LINES: usize = 4;
/// The width of the screen when the output is a pipe, in columns.
const PIPE_WIDTH: usize = 100;
/// A narrower terminal is treated as if it had this width.
const MIN_TERMINAL_WIDTH: usize = 40;
/// The width of a node's line without the *directory columns*, HEALTH and MODE. Only a cluster with a directory has those.
const NODE_LINE_WIDTH: usize = 78;
/// The style of each [`Health`], indexed by its value. The values are ordered from good to bad.
const HEALTH_STYLES: [HealthStyle; 6] = [
    HealthStyle::new("·", AnsiColors::Green, "well"),
    HealthStyle::new("m", AnsiColors::Cyan, "member missing"),
    HealthStyle::new("L", AnsiColors::Yellow, "lagging"),
    HealthStyle::new("Q", AnsiColors::BrightBlue, "quota"),
    HealthStyle::new("D", AnsiColors::Magenta, "damaged"),
    HealthStyle::new("X", AnsiColors::BrightRed, "no leader"),
];

/// How the screen shows one health state of a group.
#[derive(Clone, Copy)]
struct HealthStyle {
    /// The character in the health map.
    symbol: &'static str,
    colour: AnsiColors,
    name: &'static str,
}

impl HealthStyle {
    const fn new(symbol: &'static str, colour: AnsiColors, name: &'static str) -> Self {
        Self {
            symbol,
            colour,
            name,
        }
    }
}

/// The arguments of `multiraft top`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TopArgs {
    /// A single screen instead of continuous updates.
    ///
    /// This is the default with --json, or if the output is not a terminal.
    #[arg(long)]
    pub once: bool,
    /// How to reach a node.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The data for one screen.
struct View {
    overview: OverviewResponse,
    /// The cluster's state according to its directory. `None` if that call fails, as it does in a cluster without a directory.
    survey: Option<SurveyResponse>,
    /// Why the survey is missing, unless the node has responded that it has no directory.
    survey_failure: Option<Error>,
}

pub(crate) async fn top(TopArgs { once, connection }: &TopArgs) -> Result<(), Failure> {
    let first_view = fetch_view(&connection.options()).await?;
    if *once || connection.json || !stdout().is_terminal() {
        return print_once(&first_view, connection);
    }
    let mut signals = StopSignals::new()?;
    execute!(
        stdout(),
        terminal::EnterAlternateScreen,
        terminal::DisableLineWrap,
        cursor::Hide
    )?;
    let refresh_loop = async {
        draw(&Ok(first_view))?;
        loop {
            tokio::time::sleep(REFRESH_PERIOD).await;
            draw(&fetch_view(&connection.options()).await)?;
        }
    };
    let outcome = tokio::select! {
        () = signals.recv() => Ok(()),
        failed = refresh_loop => failed,
    };
    execute!(
        stdout(),
        cursor::Show,
        terminal::EnableLineWrap,
        terminal::LeaveAlternateScreen
    )?;
    outcome
}

fn print_once(view: &View, connection: &ConnectionArgs) -> Result<(), Failure> {
    let text = screen(view, screen_width()).join("\n");
    print_data("top", connection.json, &view.overview, &text)
}

fn screen_width() -> usize {
    terminal_width(&stdout()).map_or(PIPE_WIDTH, |width| width.max(MIN_TERMINAL_WIDTH))
}

async fn fetch_view(options: &Options) -> Result<View, Failure> {
    let client = Client::connect_any(options).await?;
    let (mut console, mut directory) = (client.console(), client.directory());
    // `Client::answer` waits for a response, at most until the timeout.
    let (overview, survey) = tokio::join!(
        client.answer("top", console.overview(OverviewRequest {})),
        client.answer("top", directory.survey(SurveyRequest {}))
    );
    let (survey, failure) = match survey {
        Ok(survey) => (Some(survey), None),
        Err(failure) => (None, Some(failure)),
    };
    Ok(View {
        overview: overview?,
        survey,
        survey_failure: failure.filter(|failure| !failure.is_without_directory()),
    })
}

/// Redraws the whole terminal with the view, or with the error that prevented fetching it.
fn draw(view: &Result<View, Failure>) -> Result<(), Failure> {
    let (_, height) = terminal::size()?;
    let lines = match view {
        Ok(view) => screen(view, screen_width()),
        Err(failure) => vec![
            paint(Health::NoLeader, "No node answers. Trying again."),
            failure.to_string(),
        ],
    };
    let mut out = Vec::new();
    for row in 0..height {
        queue!(
            out,
            cursor::MoveTo(0, row),
            terminal::Clear(terminal::ClearType::CurrentLine)
        )?;
        out.extend(
            lines
                .get(usize::from(row))
                .into_iter()
                .flat_map(|line| line.bytes()),
        );
    }
    stdout().write_all(&out)?;
    Ok(stdout().flush()?)
}

/// Escapes the text, and gives it the colour of `health` if standard output supports colours.
///
/// Text that is not about a group uses these colours too: `Health::NoLeader` gives the red of all failures.
fn paint(health: Health, text: &str) -> String {
    escaped(text)
        .if_supports_color(Stream::Stdout, |text| {
            text.color(HEALTH_STYLES[health as usize].colour)
        })
        .to_string()
}

/// Escapes control characters, so that text from a node cannot control the terminal.
fn escaped(text: &str) -> String {
    escape(text.as_bytes())
}

fn group_name(id: u32, name: &str) -> String {
    if is_directory(id) {
        "directory".to_owned()
    } else if name.is_empty() {
        format!("g{id}")
    } else {
        escaped(name)
    }
}

/// Returns all lines of the screen: problems, nodes, replica moves, backup, health map and recent activity.
fn screen(view: &View, width: usize) -> Vec<String> {
    let (overview, survey) = (&view.overview, &view.survey);
    let mut lines = problems(&overview.problems, width);
    lines.push(String::new());
    if let Some(survey) = survey {
        lines.extend(directory::nodes(survey, &overview.nodes, width));
        lines.extend(directory::moves(survey));
    } else {
        lines.push(node_header("", width));
        lines.extend(overview.nodes.iter().map(|node| node_line(node, "", width)));
    }
    lines.extend(backup_line(&overview.nodes));
    lines.push(String::new());
    // The overview has the groups in a compact encoding, which `unpack` expands.
    let groups: Vec<_> = overview
        .groups
        .iter()
        .flat_map(unpack)
        .map(|(_, health)| health)
        .collect();
    lines.extend(health_map(&groups, width));
    lines.push(String::new());
    lines.extend(
        overview
            .activity
            .iter()
            .flat_map(|recent| activity(recent, width)),
    );
    lines
}

/// Returns the title of each problem. The first problem is the worst, and also gets its cause and its first remedy.
fn problems(problems: &[Problem], width: usize) -> Vec<String> {
    let Some(worst) = problems.first() else {
        return vec![paint(Health::Healthy, "All is well")];
    };
    let title = |problem: &Problem| {
        let lines = wrapped(&problem.title, width).into_iter();
        lines
            .map(|line| paint(problem.health(), &line))
            .collect::<Vec<_>>()
    };
    let remedy = worst.remedies.iter().take(1);
    let remedy = remedy.flat_map(|remedy| [&remedy.text, &remedy.command]);
    let details = std::iter::once(&worst.cause).chain(remedy);
    // The details are indented by two columns.
    let details = details.flat_map(|text| wrapped(&escaped(text), width - 2));
    let mut lines = title(worst);
    lines.extend(details.map(|line| format!("  {line}")));
    lines.extend(problems[1..].iter().flat_map(title));
    lines
}

/// Returns the line with the backup's lag, or `None` if no responding node has a backup configured.
fn backup_line(nodes: &[Node]) -> Option<String> {
    // `silence` is the reason why a node does not respond. It is empty if the node responds.
    let backups = nodes
        .iter()
        .filter(|node| node.silence.is_empty())
        .flat_map(|node| &node.backup);
    let seconds = backups
        .clone()
        .map(|backup| backup.lag_millis.div_ceil(1000))
        .max()?;
    // A gap is a range of revisions that was compacted before it reached the backup.
    let gaps: u64 = backups.map(|backup| backup.gaps).sum();
    Some(format!(
        "backup: {seconds} s behind; gaps since the nodes started: {gaps}"
    ))
}

/// Formats the header of the node lines. `directory_columns` has the titles HEALTH and MODE, or is empty without a directory.
fn node_header(directory_columns: &str, width: usize) -> String {
    let sizes = optional_sizes(["MEMORY", "LOG"], directory_columns, width);
    format!("NODE  {directory_columns}STATE     GROUPS   LEADS    CPU{sizes}   DISK FREE  CERT")
}

/// Formats the memory and log columns. Returns an empty string if the terminal is too narrow for them.
fn optional_sizes([memory, log]: [&str; 2], directory_columns: &str, width: usize) -> String {
    if NODE_LINE_WIDTH + directory_columns.len() > width {
        return String::new();
    }
    format!("{memory:>11}{log:>11}")
}

/// Formats a node's line. `directory_columns` is inserted after the node's id.
fn node_line(node: &Node, directory_columns: &str, width: usize) -> String {
    let is_responding = node.silence.is_empty();
    if !is_responding {
        return paint(
            Health::NoLeader,
            &clipped(
                format!(
                    "{:>4}  {directory_columns}no answer: {}",
                    node.node_id, node.silence
                ),
                width,
            ),
        );
    }
    let log = node.log.unwrap_or_default();
    let [memory, log_size, free] = [node.memory_bytes, log.file_bytes, log.free_bytes]
        .map(|bytes| ByteSize(bytes).to_string());
    let cpu_percent = node.cores * 100.0;
    let sizes = optional_sizes([&memory, &log_size], directory_columns, width);
    format!(
        "{:>4}  {directory_columns}{:<9}{:>7}{:>8}{:>6.0}%{sizes}{free:>12}  {}",
        node.node_id,
        node.condition().as_str_name().to_lowercase(),
        node.groups,
        node.leads,
        cpu_percent,
        node.certificate_days
            .map_or("-".to_owned(), |days| format!("{days}d")),
    )
}

/// Returns the health map: a header with the number of groups in each state, and then the groups' symbols.
fn health_map(groups: &[Health], width: usize) -> Vec<String> {
    let groups_per_cell = groups.len().div_ceil(width * MAP_LINES).max(1);
    let mut sorted = groups.to_vec();
    sorted.sort_unstable();
    let counts = sorted.chunk_by(|a, b| a == b).rev().map(|equal_states| {
        let HealthStyle { symbol, name, .. } = HEALTH_STYLES[equal_states[0] as usize];
        paint(
            equal_states[0],
            &format!("{symbol} {} {name}", equal_states.len()),
        )
    });
    let scale = match groups_per_cell {
        1 => String::new(),
        _ => format!(", {groups_per_cell} per character"),
    };
    let header = format!(
        "{} GROUPS{scale}  {}",
        groups.len(),
        counts.collect::<Vec<_>>().join("  ")
    );
    let cell = |groups: &[Health]| {
        groups
            .iter()
            .max()
            .map(|&worst| paint(worst, HEALTH_STYLES[worst as usize].symbol))
    };
    let lines = groups
        .chunks(groups_per_cell * width)
        .map(|line| line.chunks(groups_per_cell).filter_map(cell).collect());
    std::iter::once(header).chain(lines).collect()
}

/// Formats a metric as its name, its latest value and a bar chart. `values` is ordered newest first, and the chart oldest first.
fn chart_line(name: &str, values: &[f32], width: usize) -> String {
    // The name, the latest value and the spaces take 26 columns.
    let visible_values = &values[..values.len().min(width - 26)];
    // The range from 0 to the largest visible value is divided into eight levels, with one bar character each.
    let level_height = visible_values.iter().copied().fold(0.0, f32::max) / 8.0;
    // A value gets the bar of the highest level whose lower bound it exceeds. The value 0 gets a space.
    let bar = |value: &f32| {
        "▁▂▃▄▅▆▇█"
            .chars()
            .zip(0_u8..)
            .filter(|(_, level)| *value > level_height * f32::from(*level))
            .last()
            .map_or(' ', |(bar, _)| bar)
    };
    format!(
        "{name:<14}{:>10.1}  {}",
        values.first().unwrap_or(&0.0),
        visible_values.iter().rev().map(bar).collect::<String>()
    )
}

/// Returns a bar chart for each metric, the busiest groups, and the latest events.
fn activity(activity: &Activity, width: usize) -> Vec<String> {
    let series = activity.series.clone().unwrap_or_default();
    let entries_per_fsync = series
        .durable_entries
        .iter()
        .zip(&series.syncs)
        .map(|(entries, syncs)| if *syncs > 0.0 { entries / syncs } else { 0.0 })
        .collect();
    let rows = [
        ("puts/s", series.puts),
        ("gets/s", series.gets),
        ("p50 ms", series.p50),
        ("p99 ms", series.p99),
        ("entries/fsync", entries_per_fsync),
    ];
    let mut lines = Vec::from(rows.map(|(name, values)| chart_line(name, &values, width)));
    // `units` is the group's load in request units per second, the measure that rate limits use.
    let busiest = activity.busiest.iter().map(|load| {
        let group = group_name(load.group_id, &load.name);
        format!(
            "{group} {:.0}{}",
            load.units,
            if load.is_throttled {
                " (throttled)"
            } else {
                ""
            }
        )
    });
    lines.extend([
        format!(
            "busiest, units/s: {}",
            busiest.collect::<Vec<_>>().join(", ")
        ),
        String::new(),
    ]);
    // At most 12 events are listed. Group id 0 means that the event belongs to no group.
    lines.extend(activity.events.iter().take(12).flat_map(|event| {
        let group = if event.group_id == 0 {
            String::new()
        } else if is_directory(event.group_id) {
            "directory, ".to_owned()
        } else {
            format!("group {}, ", event.group_id)
        };
        let line = escaped(&format!(
            "{}  node {}  {}  {group}{}",
            event.time, event.node_id, event.kind, event.text
        ));
        wrapped(&line, width)
    }));
    lines.into_iter().map(|line| clipped(line, width)).collect()
}
