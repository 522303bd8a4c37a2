//! A register on three processes. One process is killed, and a node with a new id replaces it.
//!
//! ```sh
//! cargo run --release -p multiraft --example replace_node
//! ```
//! The program starts itself once for each node, and sends commands to that node's standard input.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use multiraft::error::{ProposeError, ReadError, Refusal};
use multiraft::{CallError, Event, Events, InMemory, Node, State};
use tokio::time::{sleep, timeout};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
type RegisterNode = Node<InMemory<Register>>;

const GROUP: u32 = 1;
/// The environment variable that makes this program a node.
const NODE_ID: &str = "REPLACE_NODE_ID";
/// The prefix of a response on a node's standard output.
const RESPONSE: &str = "response: ";
const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Register(Vec<u8>);

impl State for Register {
    type Output = ();

    fn apply(&mut self, command: &[u8]) {
        self.0 = command.to_vec();
    }

    fn save(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        Some(Self(saved.to_vec()))
    }
}

fn main() -> Result<()> {
    match std::env::var(NODE_ID) {
        Ok(id) => serve(id.parse()?),
        Err(_) => replace_a_node(),
    }
}

fn replace_a_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |id| Process::start(id, dir.path());
    let (mut one, mut two, mut three) = (start(1)?, start(2)?, start(3)?);
    let create = format!("create {} {} {}", one.member, two.member, three.member);
    for process in [&mut one, &mut two, &mut three] {
        process.ask(&create)?;
    }
    three.ask("set before")?;

    three.child.kill()?;
    println!("node 3 is dead");
    one.ask("remove 3")?;
    let mut four = start(4)?;
    four.ask(&format!(
        "join {} {} {}",
        one.member, two.member, four.member
    ))?;
    assert_eq!(four.ask("get")?, "before");
    assert_eq!(four.ask("members")?, "[1, 2, 4]");

    // The next write needs the new node for its quorum.
    drop(one);
    println!("node 1 has stopped");
    two.ask("set after")?;
    assert_eq!(four.ask("get")?, "after");
    Ok(())
}

/// Runs one node until its standard input ends.
#[tokio::main]
async fn serve(id: u32) -> Result<()> {
    let builder = Node::builder(id, format!("node-{id}"));
    let node = builder.start(InMemory::default()).await?;
    tokio::spawn(report_elections(id, node.events()));
    let mut output = std::io::stdout();
    writeln!(output, "{RESPONSE}{id}={}", node.address())?;
    for line in std::io::stdin().lines() {
        let response = timeout(TIMEOUT, execute(&node, &line?)).await??;
        writeln!(output, "{RESPONSE}{response}")?;
    }
    Ok(node.shut_down().await?)
}

async fn execute(node: &RegisterNode, line: &str) -> Result<String> {
    match line.split_once(' ').unwrap_or((line, "")) {
        ("create", members) => node.create(GROUP, parse_members(members)?).await?,
        ("join", members) => node.join(GROUP, parse_members(members)?).await?,
        ("remove", id) => remove(node, id.parse()?).await,
        ("set", value) => set(node, value).await?,
        ("get", _) => return get(node).await,
        ("members", _) => {
            let status = node.status(GROUP).await.ok_or("the group is not here")?;
            let ids: Vec<u32> = status.members.iter().map(|member| member.id).collect();
            return Ok(format!("{ids:?}"));
        }
        _ => return Err(format!("unknown command: {line}").into()),
    }
    Ok("ok".to_owned())
}

fn parse_members(text: &str) -> Result<Vec<(u32, &str)>> {
    let pairs = text.split(' ').map(|member| {
        let (id, address) = member.split_once('=').ok_or("a member is ID=HOST:PORT")?;
        Ok((id.parse()?, address))
    });
    pairs.collect()
}

/// Removes a member that cannot leave by itself. A repeated call is safe.
async fn remove(node: &RegisterNode, dead: u32) {
    while let Err(error) = node.remove_member(GROUP, dead).await {
        eprintln!("node {dead} is not removed yet: {error}");
        sleep(RETRY).await;
    }
}

/// A retry after `Unknown` may apply the command twice. A command for which that matters needs `Once`.
async fn set(node: &RegisterNode, value: &str) -> Result<()> {
    use ProposeError::{Refused, Replaced, Stateless, Unknown};
    use Refusal::{Busy, NoLeader, Transferring};
    loop {
        match node.call(GROUP, value.to_owned()).await {
            Err(CallError::Proposal(
                Refused(NoLeader | Busy | Transferring) | Replaced | Stateless(_) | Unknown,
            )) => sleep(RETRY).await,
            result => return Ok(result?),
        }
    }
}

async fn get(node: &RegisterNode) -> Result<String> {
    use ReadError::{Lost, Refused, Stateless};
    loop {
        match node.read(GROUP, |register| register.0.clone()).await {
            Err(Refused(_) | Lost | Stateless(_)) => sleep(RETRY).await,
            result => return Ok(String::from_utf8(result?)?),
        }
    }
}

/// Reports the elections that the node with this id wins.
async fn report_elections(id: u32, mut events: Events) {
    while let Some(event) = events.next().await {
        if let Event::Leader { term, leader, .. } = event
            && leader == Some(id)
        {
            eprintln!("node {id} leads in term {term}");
        }
    }
}

/// A node's process. Dropping it shuts the node down.
struct Process {
    id: u32,
    /// `ID=HOST:PORT`.
    member: String,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn start(id: u32, dir: &Path) -> Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .env(NODE_ID, id.to_string())
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut output = BufReader::new(child.stdout.take().ok_or("no pipe")?);
        let member = read_response(&mut output)?;
        Ok(Self {
            id,
            member,
            child,
            output,
        })
    }

    fn ask(&mut self, command: &str) -> Result<String> {
        writeln!(self.child.stdin.as_ref().ok_or("no pipe")?, "{command}")?;
        let response = read_response(&mut self.output)?;
        println!("node {}: {command} -> {response}", self.id);
        Ok(response)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // `wait` closes the standard input first.
        if let Err(error) = self.child.wait() {
            eprintln!("node {}: {error}", self.id);
        }
    }
}

fn read_response(output: &mut impl BufRead) -> Result<String> {
    for line in output.lines() {
        let line = line?;
        match line.split_once(RESPONSE) {
            Some((_, response)) => return Ok(response.to_owned()),
            None => println!("{line}"),
        }
    }
    Err("the node has exited".into())
}

#[test]
fn runs() -> Result<()> {
    main()
}
