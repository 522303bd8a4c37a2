//! Shows the progress of subcommands that wait while the cluster's planner moves replicas.

use std::time::{Duration, Instant};

use clap::Args;
use multiraft_server_client::cluster::Progress;

use super::output::print_note;
use super::record_text::{move_text, under_way};

/// The minimum time between two lines of progress.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// The flag `--no-wait` of subcommands that wait for the planner.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitArgs {
    /// Return once the directory has the request, and do not wait for the moves.
    #[arg(long)]
    pub no_wait: bool,
}

/// Returns a callback that writes the progress to standard error when it changes.
pub(super) fn show_progress(subject: String) -> impl FnMut(&Progress) {
    let mut last: Option<(String, Instant)> = None;
    move |progress| {
        let moves = match &*progress.moves {
            [step] => format!("{}, {}", move_text(step.r#move), under_way(step)),
            moves => format!("moving: {}", moves.len()),
        };
        let line = format!("{subject}: replicas to move: {}; {moves}", progress.left);
        if last
            .as_ref()
            .is_none_or(|(shown, at)| *shown != line && at.elapsed() > PROGRESS_PERIOD)
        {
            print_note(&line);
            last = Some((line, Instant::now()));
        }
    }
}
