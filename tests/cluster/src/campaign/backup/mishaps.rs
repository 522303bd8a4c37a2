//! The events that break or fork a ledger's run of objects. Each returns a point that it has put at risk.

use std::sync::Arc;
use std::time::SystemTime;

use clap::ValueEnum;
use multiraft_proto::admin::StatusRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tonic::Status;

use super::super::{Campaign, NODES, name_of};
use super::judge::Point;
use super::{BUCKET, CONFIG, Ledger};
use crate::Problem;
use crate::directory::{persist, require};

const LATE: &str = "late with its backup";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Mishap {
    /// A ledger's leader gets SIGKILL right after a write.
    KillLeader,
    /// A ledger moves to three drawn nodes.
    MoveLedger,
    /// A ledger is compacted at its newest revision.
    EarlyCompaction,
    /// The bucket fails until `top` says so. One ledger is compacted meanwhile, and its nodes restart.
    Outage,
    /// A ledger is replaced by an earlier revision from the bucket.
    Rewind,
    /// A ledger's quorum is recovered from a replica that lacks shipped writes.
    RecoverQuorum,
}

impl Campaign {
    pub async fn play_mishaps(self: &Arc<Self>, rng: &mut SmallRng) -> Result<(), Problem> {
        if self.ledgers.is_empty() {
            return Ok(());
        }
        let mut mishaps = self.options.backup.mishaps.clone();
        mishaps.shuffle(rng);
        for mishap in mishaps {
            let ledger = self.ledgers.choose(rng).expect("there is a ledger");
            let what = format!("{} of {}", name_of(&mishap), ledger.name);
            self.cluster.note(format!("next: {what}"));
            let played = Box::pin(self.play_mishap(mishap, ledger, rng)).await;
            played.map_err(|Problem(text)| Problem(format!("{what}: {text}")))?;
            self.report.lock().count(&name_of(&mishap), 1);
        }
        self.verify_bucket().await
    }

    async fn play_mishap(
        self: &Arc<Self>,
        mishap: Mishap,
        ledger: &Ledger,
        rng: &mut SmallRng,
    ) -> Result<(), Problem> {
        let at_risk = match mishap {
            Mishap::KillLeader => self.kill_leader(ledger).await?,
            Mishap::MoveLedger => self.move_ledger(ledger, &NODES.sample(rng, 3)).await?,
            Mishap::EarlyCompaction => self.compact_early(ledger).await?,
            Mishap::Outage => self.lose_bucket(ledger).await?,
            Mishap::Rewind => self.rewind(ledger).await?,
            Mishap::RecoverQuorum => self.recover_quorum(ledger).await?,
        };
        let after = self.write_once(ledger).await?;
        self.check_whole().await?;
        for version in [at_risk, after] {
            self.check_point(ledger, Point::Version(version)).await?;
        }
        self.check_points(rng).await
    }

    async fn write_once(&self, ledger: &Ledger) -> Result<usize, Problem> {
        self.write(ledger, &mut *ledger.pen.lock().await).await
    }

    async fn kill_leader(&self, ledger: &Ledger) -> Result<usize, Problem> {
        let find = || async {
            let mut admin = AdminClient::new(self.cluster.node(self.any_node()).channel.clone());
            let groups = admin
                .status(StatusRequest::default())
                .await?
                .into_inner()
                .groups;
            let led = groups
                .iter()
                .find(|it| it.name == ledger.name && it.leader_id != 0);
            led.map(|it| it.leader_id)
                .ok_or_else(|| Status::unavailable("no leader"))
        };
        let leader = self
            .cluster
            .node(persist("the leader", self.patience(), find).await?);
        let version = self.write_once(ledger).await?;
        leader.process.kill();
        self.write_once(ledger).await?;
        self.restart_and_wait(leader).await?;
        Ok(version)
    }

    async fn move_ledger(&self, ledger: &Ledger, nodes: &[u32]) -> Result<usize, Problem> {
        let nodes: Vec<_> = nodes.iter().map(u32::to_string).collect();
        let version = self.write_once(ledger).await?;
        self.insist(&format!(
            "group move {} --to {}",
            ledger.name,
            nodes.join(",")
        ))
        .await?;
        Ok(version)
    }

    async fn compact_early(&self, ledger: &Ledger) -> Result<usize, Problem> {
        let version = self.write_once(ledger).await?;
        self.write_once(ledger).await?;
        let newest = {
            let mut past = ledger.past.lock();
            let shipped = past.shipped.last().map_or(0, |it| it.1);
            let (safe, newest) = (past.versions[shipped].revision, past.present().revision);
            past.endangered.push(safe + 1..=newest - 1);
            newest
        };
        self.compact(ledger, newest).await?;
        Ok(version)
    }

    /// A plain file takes the folder's place in one step, so no node can create the folder again.
    async fn lose_bucket(self: &Arc<Self>, ledger: &Ledger) -> Result<usize, Problem> {
        let [bucket, aside] = [BUCKET, "aside"].map(|it| self.program.dir.join(it));
        let swap = || renameat_with(CWD, &bucket, CWD, &aside, RenameFlags::EXCHANGE);
        let members = [1, 2, 3];
        self.move_ledger(ledger, &members).await?;
        std::fs::write(&aside, "")?;
        swap()?;
        let version = self.compact_early(ledger).await?;
        self.await_top(self.any_node(), LATE, |problems| problems.contains(LATE))
            .await?;
        self.check_served(self.slots(), NODES).await?;
        // A replica can still ship compacted changes from its memory or its log. A gap needs them gone from both.
        for node in members.map(|id| self.cluster.node(id)) {
            self.insist(&format!(
                "group snapshot {} --node {}",
                ledger.name, node.id
            ))
            .await?;
            node.process.kill();
            self.restart_and_wait(node).await?;
        }
        swap()?;
        Ok(version)
    }

    /// The replaced writes must stay in the bucket, so that another restore can undo this one.
    async fn rewind(&self, ledger: &Ledger) -> Result<usize, Problem> {
        let pen = &mut *ledger.pen.lock().await;
        let (good, bad) = (
            self.write(ledger, pen).await?,
            self.write(ledger, pen).await?,
        );
        let (name, flags) = (&ledger.name, ledger.past.lock().flags(Point::Version(good)));
        let line =
            format!("group restore {name} {flags} --replace --confirm {name} --config {CONFIG}");
        let began = SystemTime::now();
        self.command(self.any_node(), &line).await?;
        let (revision, keys) = self.read_all(name).await?;
        let mut past = ledger.past.lock();
        let is_right = keys == past.versions[good].keys && revision > past.present().revision;
        require(is_right, &("the replacement differs", revision, &keys))?;
        past.push(revision, keys, began..SystemTime::now());
        past.timeline = 0;
        Ok(bad)
    }

    /// The two lost nodes are no voters of the directory, which therefore keeps its quorum.
    async fn recover_quorum(self: &Arc<Self>, ledger: &Ledger) -> Result<usize, Problem> {
        self.cluster.comes_to_rest(self.patience()).await?;
        let survey = persist("the survey", self.patience(), || self.cluster.survey()).await?;
        let voters = survey.directory.unwrap_or_default().nodes;
        let lost: Vec<u32> = NODES.filter(|it| !voters.contains(it)).collect();
        let survivor = self.cluster.node(voters[0]);
        self.move_ledger(ledger, &[&lost[..], &[survivor.id]].concat())
            .await?;
        self.cluster.comes_to_rest(self.patience()).await?;

        let pen = &mut *ledger.pen.lock().await;
        survivor.process.kill();
        let version = self.write(ledger, pen).await?;
        self.write(ledger, pen).await?;
        self.ship(ledger).await?;
        for &node in &lost {
            self.cluster.node(node).process.kill();
        }
        self.restart_and_wait(survivor).await?;

        let began = SystemTime::now();
        let line = format!(
            "group recover-quorum {} --survivors {}",
            ledger.name, survivor.id
        );
        let plan = persist(&line, self.patience(), || self.command(survivor.id, &line)).await?;
        let code = plan.split_whitespace().last().unwrap_or_default();
        self.command(survivor.id, &format!("{line} --confirm {code}"))
            .await?;
        self.fork(ledger, began).await?;
        self.ship(ledger).await?;
        for &node in &lost {
            self.restart_and_wait(self.cluster.node(node)).await?;
        }
        // The returning nodes are a quorum of the old group until they hear of the recovery.
        self.cluster.comes_to_rest(self.patience()).await?;
        Ok(version)
    }

    /// Notes the versions that a recovery has lost.
    async fn fork(&self, ledger: &Ledger, began: SystemTime) -> Result<(), Problem> {
        let (revision, keys) = self.read_all(&ledger.name).await?;
        let past = &mut *ledger.past.lock();
        for lost in past.versions.iter_mut().filter(|it| it.revision > revision) {
            lost.lost_in.get_or_insert(past.timeline);
        }
        past.push(revision, keys, began..SystemTime::now());
        past.timeline += 1;
        Ok(())
    }
}
