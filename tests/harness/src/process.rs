//! The launcher of one node.
//!
//! ```text
//! down ── start ──▶ Up ── stop ──▶ Stopping ──▶ down        `kill` leads from each state to down
//!                  │  ▲
//!    pause, freeze ▼  │ resume
//!                 Paused
//! ```

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};

use crate::Running;

/// The process of a node, across its restarts. Concurrent faults can share it. A drop kills the process.
pub struct Process {
    child: Mutex<Option<(Running, State)>>,
    log_file: PathBuf,
    /// The offset in the log file at which each run began.
    run_offsets: Mutex<Vec<u64>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Up,
    Paused,
    Stopping,
}

/// The outcome of [`Process::stop`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// The process exited.
    Ended(ExitStatus),
    /// The process did not exit in time, and was killed.
    TooLate,
    /// The node was not up, or another fault killed it.
    Otherwise,
}

impl Process {
    /// A node that is down. All its runs append their standard error to one file.
    pub fn new(log_file: PathBuf) -> Self {
        Self {
            child: Mutex::default(),
            log_file,
            run_offsets: Mutex::default(),
        }
    }

    /// Runs the command if the node is down. It does not wait for readiness.
    pub fn start(&self, command: &mut Command) -> io::Result<()> {
        let mut child = self.child.lock();
        if child.is_none() {
            let mut options = OpenOptions::new();
            let log = options.create(true).append(true).open(&self.log_file)?;
            self.run_offsets.lock().push(log.metadata()?.len());
            *child = Some((Running(command.stderr(log).spawn()?), State::Up));
        }
        Ok(())
    }

    /// The process id, if the node is up.
    pub fn pid(&self) -> Option<Pid> {
        let child = self.child.lock();
        let (running, state) = child.as_ref()?;
        (*state == State::Up).then(|| Pid::from_child(&running.0))
    }

    /// Sends SIGKILL, and waits for the exit. Returns whether there was a process.
    pub fn kill(&self) -> bool {
        // The lock keeps a concurrent start back until the process has released its ports and files.
        let mut child = self.child.lock();
        child.take().map(drop).is_some()
    }

    /// Sends SIGTERM if the node is up, and waits for the exit.
    pub async fn stop(&self, timeout: Duration) -> Stopped {
        if !self.transition(State::Up, Signal::TERM, State::Stopping) {
            return Stopped::Otherwise;
        }
        let began = Instant::now();
        while began.elapsed() < timeout {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let mut child = self.child.lock();
            let Some((running, State::Stopping)) = &mut *child else {
                return Stopped::Otherwise;
            };
            if let Some(status) = running.status() {
                *child = None;
                return Stopped::Ended(status);
            }
        }
        self.kill();
        Stopped::TooLate
    }

    /// Sends SIGSTOP if the node is up, and returns whether it was.
    pub fn pause(&self) -> bool {
        self.transition(State::Up, Signal::STOP, State::Paused)
    }

    /// Pauses the node, and waits until all its threads have stopped. Returns whether it was up.
    pub fn freeze(&self) -> io::Result<bool> {
        let Some(pid) = self.pid().filter(|_| self.pause()) else {
            return Ok(false);
        };
        let changes = WaitIdOptions::STOPPED | WaitIdOptions::EXITED;
        waitid(WaitId::Pid(pid), changes | WaitIdOptions::NOWAIT)?;
        Ok(true)
    }

    /// Sends SIGCONT if the node is paused, and returns whether it was.
    pub fn resume(&self) -> bool {
        self.transition(State::Paused, Signal::CONT, State::Up)
    }

    /// Sends a signal such as SIGHUP if the node is up, and returns whether it was.
    pub fn signal(&self, signal: Signal) -> bool {
        self.transition(State::Up, signal, State::Up)
    }

    fn transition(&self, from: State, signal: Signal, to: State) -> bool {
        match &mut *self.child.lock() {
            Some((running, state)) if *state == from => {
                running.signal(signal);
                *state = to;
                true
            }
            Some(_) | None => false,
        }
    }

    /// Whether the process has exited. The node is not down before its owner takes or kills it.
    pub fn has_exited(&self) -> bool {
        let mut child = self.child.lock();
        child.as_mut().is_some_and(|it| it.0.status().is_some())
    }

    /// The status of a process that has exited outside [`Self::stop`]. The node is down afterwards.
    pub fn take_exit(&self) -> Option<ExitStatus> {
        let mut child = self.child.lock();
        let (running, _) = child.as_mut().filter(|it| it.1 != State::Stopping)?;
        let status = running.status()?;
        *child = None;
        Some(status)
    }

    /// Hands the process over to the caller. The node is down afterwards.
    pub fn take(&self) -> Option<Running> {
        self.child.lock().take().map(|(running, _)| running)
    }

    /// The file with the standard error of all runs.
    pub fn log_file(&self) -> &Path {
        &self.log_file
    }

    /// The log of each run, oldest first.
    pub fn logs(&self) -> io::Result<Vec<String>> {
        let mut log = fs::read(&self.log_file)?;
        let mut runs = Vec::new();
        for &offset in self.run_offsets.lock().iter().rev() {
            let offset = usize::try_from(offset).ok().filter(|&it| it <= log.len());
            let run = log.split_off(offset.ok_or(io::ErrorKind::UnexpectedEof)?);
            runs.insert(0, String::from_utf8_lossy(&run).into_owned());
        }
        Ok(runs)
    }
}
