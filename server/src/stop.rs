//! Listens for the signals that request a graceful shutdown. Long-running subcommands such as `serve` and `dev` wait for them.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A listener for SIGINT (Ctrl-C) and SIGTERM. A signal that arrives while no task waits in [`Self::recv`] is not lost.
#[derive(Debug)]
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Installs the signal handlers. Afterwards these signals do not terminate the process by themselves.
    ///
    /// # Errors
    /// The operating system cannot install a handler.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for one of the signals. The future is cancel safe: dropping it loses no signal.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, id};
    use std::time::Duration;

    use super::*;

    /// A signal reaches all tests in a process, so this test starts a child process that runs only this test.
    #[tokio::test]
    async fn a_signal_that_comes_while_nobody_waits_is_not_lost() {
        const IS_CHILD: &str = "STOP_TEST_ALONE";
        if std::env::var_os(IS_CHILD).is_none() {
            let mut child = Command::new(std::env::current_exe().expect("it has a path"));
            let child = child
                .arg("stop::tests::a_signal")
                .env(IS_CHILD, "1")
                .output();
            let stdout = child.expect("it starts").stdout;
            let stdout = String::from_utf8_lossy(&stdout);
            assert!(stdout.contains("ok. 1 passed"), "{stdout}");
            return;
        }
        for name in ["-INT", "-TERM"] {
            let mut signals = StopSignals::new().expect("they can be had");
            let own_pid = id().to_string();
            let sent = Command::new("kill").args([name, &own_pid]).status();
            assert!(sent.expect("there is kill").success());
            tokio::time::sleep(Duration::from_millis(20)).await;
            let seen = tokio::time::timeout(Duration::from_secs(30), signals.recv());
            seen.await.expect("it is seen");
        }
    }
}
