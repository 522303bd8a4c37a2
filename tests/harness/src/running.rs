//! Child processes that no test leaves behind or waits for without end.

use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// Upper bound for a wait in [`Running::ended`].
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A process that is killed when its owner drops it.
pub struct Running(pub Child);

impl Running {
    /// Starts a command, and panics if that fails.
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().expect("the program starts"))
    }

    /// Sends a signal. Panics if the process has been reaped.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the process exists");
    }

    /// The exit status, if the process has exited.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("the process is a child")
    }

    /// Waits for the exit. A process that exceeds the timeout is killed, and gives `None`.
    pub fn ended(mut self) -> Option<ExitStatus> {
        let began = Instant::now();
        while self.status().is_none() && began.elapsed() < EXIT_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.status()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill()); // it fails if the process has exited
        drop(self.0.wait());
    }
}
