//! One node of a test: its ports and its command line. Each step panics if the launcher cannot do it.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use multiraft_tests_harness::{self as harness, Proxy, Signal, free_ports};
use tonic::transport::Channel;

use super::pages::page;
use super::wait;

/// The lines of each run's log that a failed test prints.
const PRINTED_LINES: usize = 60;
const SEGMENT_VARIABLE: &str = "MULTIRAFT_SEGMENT_SIZE";

/// The program, with the segment size of tests unless a flag gives another.
pub fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    command.envs(crate::SEGMENT_SIZE.map(|size| (SEGMENT_VARIABLE, size)));
    command
}

/// One node's process, or the place where it was.
pub struct Process {
    pub id: u32,
    pub api_port: u16,
    pub raft_port: u16,
    pub metrics_port: u16,
    pub data_dir: PathBuf,
    /// Where the others reach it for Raft.
    pub advertised_port: u16,
    /// Of `serve`, beside those of every node.
    pub arguments: Vec<String>,
    /// For tests of sizes.
    pub has_default_segments: bool,
    launcher: harness::Process,
}

impl Process {
    pub fn spawn(id: u32, data_dir: PathBuf, arguments: Vec<String>) -> Self {
        let mut node = Self::new(id, data_dir, arguments);
        node.start();
        node
    }

    /// A node that has not started yet.
    pub fn new(id: u32, data_dir: PathBuf, arguments: Vec<String>) -> Self {
        let ports = free_ports(3);
        Self {
            id,
            api_port: ports[0],
            raft_port: ports[1],
            metrics_port: ports[2],
            launcher: harness::Process::new(data_dir.with_extension("log")),
            data_dir,
            advertised_port: ports[1],
            arguments,
            has_default_segments: false,
        }
    }

    /// Puts a proxy in front of its Raft port, which it advertises from its next start on.
    pub async fn advertise_proxy(&mut self, bytes_per_second: Option<u64>) -> Proxy {
        let proxy = Proxy::start(self.raft_port, bytes_per_second)
            .await
            .unwrap();
        self.advertised_port = proxy.port;
        let flag = format!("--raft-advertise=127.0.0.1:{}", proxy.port);
        self.arguments.push(flag);
        proxy
    }

    /// Starts the node, and waits until `/readyz` responds or the process has ended.
    ///
    /// The response may be negative: a replica catches up only with peers, which the test may not have started yet.
    pub fn start(&mut self) {
        self.launch();
        self.until_up();
    }

    /// Starts the node without waiting, for a test of the start itself.
    pub fn launch(&mut self) {
        self.launch_with(&mut self.command());
    }

    /// Runs another command as this node, without waiting.
    pub fn launch_with(&mut self, command: &mut Command) {
        self.launcher.kill();
        self.launcher.start(command).unwrap();
    }

    fn until_up(&self) {
        wait::until_blocking(&format!("node {} starts", self.id), || {
            let has_exited = self.launcher.has_exited();
            let response = page(self, "/readyz");
            wait::require(has_exited || response.starts_with("HTTP/"), response)
        });
    }

    /// Waits until the log of this run contains the text.
    pub fn until_logged(&self, text: &str) {
        wait::until_blocking(text, || wait::require(self.log().contains(text), self.id));
    }

    /// A shell that runs the script, in which `"$@"` is the node's command.
    pub fn in_shell(&self, script: &str) -> Command {
        let (node, mut shell) = (self.command(), Command::new("sh"));
        shell.args(["-c", script, "sh"]);
        shell.arg(node.get_program()).args(node.get_args());
        shell.envs(
            node.get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        shell
    }

    pub fn command(&self) -> Command {
        let mut command = program();
        if self.has_default_segments {
            command.env_remove(SEGMENT_VARIABLE);
        }
        let is_seat = self
            .arguments
            .iter()
            .any(|flag| flag == "--wait-for-cluster");
        command
            .arg("serve")
            .args([
                if is_seat { "--seat" } else { "--node" },
                &self.id.to_string(),
            ])
            .args(["--api-port", &self.api_port.to_string()])
            .args(["--raft-port", &self.raft_port.to_string()])
            .args(["--metrics-port", &self.metrics_port.to_string()])
            .arg("--data-dir")
            .arg(&self.data_dir)
            .args(&self.arguments)
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        command
    }

    pub fn pid(&self) -> u32 {
        let pid = self.launcher.pid().expect("the node is up");
        pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// Starts it anew with these arguments.
    pub fn restart_with(&mut self, arguments: &[&str]) {
        self.kill();
        self.arguments = arguments.iter().map(ToString::to_string).collect();
        self.start();
    }

    /// SIGKILL: nothing is flushed, nothing is said.
    pub fn kill(&mut self) {
        assert!(self.launcher.kill(), "node {} is down", self.id);
    }

    /// SIGSTOP: it accepts connections, and answers nothing.
    pub fn freeze(&self) {
        let was_up = self.launcher.freeze().unwrap();
        assert!(was_up, "node {} is not up", self.id);
    }

    /// SIGCONT, after [`Self::freeze`].
    pub fn resume(&self) {
        assert!(self.launcher.resume(), "node {} is not frozen", self.id);
    }

    /// The most memory that it has had since its start.
    pub fn peak_mib(&self) -> u64 {
        let id = self.pid();
        let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap();
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:");
        words.nth(1).unwrap().parse::<u64>().unwrap() >> 10
    }

    /// Starts it anew, and lets it open only so many files.
    pub fn restart_with_files(&mut self, files: u32) {
        self.kill();
        self.launch_with(&mut self.in_shell(&format!("ulimit -n {files} && exec \"$@\"")));
        self.until_up();
    }

    pub fn signal(&self, signal: Signal) {
        assert!(self.launcher.signal(signal), "node {} is not up", self.id);
    }

    /// SIGTERM, and what its exit code was.
    pub fn stop(&mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.exit_code()
    }

    /// Waits for the end of a node that was told to stop.
    pub fn exit_code(&mut self) -> Option<i32> {
        let child = self.launcher.take().unwrap();
        child.ended().expect("the node stops").code()
    }

    /// A connection, as soon as the node serves.
    pub async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(format!("http://127.0.0.1:{}", self.api_port)).unwrap();
        let what = format!("node {} listens", self.id);
        wait::until(&what, async || endpoint.connect().await).await
    }

    /// What it has written to standard error since its start.
    pub fn log(&self) -> String {
        self.launcher.logs().unwrap().pop().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for (run, log) in (1..).zip(self.launcher.logs().unwrap_or_default()) {
            let lines: Vec<_> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(PRINTED_LINES)..].join("\n");
            eprintln!("--- node {}, run {run}\n{end}", self.id);
        }
    }
}
