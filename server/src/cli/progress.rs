//! Shows the progress of subcommands that wait while the cluster's planner moves replicas.
//!
//! The planner is part of the directory, which is the cluster's metadata group.

use std::time::{Duration, Instant};

use clap::Args;
use multiraft_server_client::cluster::Progress;

use super::output::print_note;
use super::record_text::{move_progress_text, move_text};

/// The minimum time between two lines of progress.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// The flag `--no-wait` of subcommands that wait for the planner.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitArgs {
    /// Return once the directory has recorded the request, without waiting for the replicas to move.
    #[arg(long)]
    pub no_wait: bool,
}

/// Returns a callback that writes the progress to standard error when it changes. Each line starts with `subject`.
pub(super) fn show_progress(subject: String) -> impl FnMut(&Progress) {
    let mut last_printed: Option<(String, Instant)> = None;
    move |progress| {
        let moves = match &*progress.moves {
            [replica_move] => format!(
                "{}, {}",
                move_text(replica_move.r#move),
                move_progress_text(replica_move)
            ),
            moves => format!("moving: {}", moves.len()),
        };
        let line = format!("{subject}: replicas to move: {}; {moves}", progress.left);
        if last_printed
            .as_ref()
            .is_none_or(|(printed_line, printed_at)| {
                *printed_line != line && printed_at.elapsed() > PROGRESS_PERIOD
            })
        {
            print_note(&line);
            last_printed = Some((line, Instant::now()));
        }
    }
}
