//! All volumes go back to earlier copies, and the bucket stays. The cluster may overtake the bucket before it reaches it.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use multiraft_server_backup::time::Time;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::probe::Probe;
use super::{Disaster, Site};
use crate::Problem;

/// The tenant that only the dropped history has.
pub const DROPPED: &str = "dropped";
const RULE: &str = "rollback";

fn copy(volume: &Path) -> io::Result<()> {
    let status = Command::new("cp")
        .arg("-a")
        .args([volume, &volume.with_extension("copy")])
        .status()?;
    status
        .success()
        .then_some(())
        .ok_or_else(|| io::Error::other(format!("cp: {status}")))
}

fn set_back(volume: &Path) -> io::Result<()> {
    fs::remove_dir_all(volume)?;
    fs::rename(volume.with_extension("copy"), volume)
}

/// Changes each volume while all nodes are down.
fn restart_all(site: &Site, change: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    site.cluster.kill_nodes();
    let mut nodes = site.cluster.nodes.values();
    nodes.try_for_each(|node| change(&node.data_dir))?;
    site.cluster.start_nodes()
}

impl Disaster {
    pub(super) async fn check_rollback(
        &self,
        site: &Site,
        rng: &mut SmallRng,
    ) -> Result<(), Problem> {
        let mut kept = Probe::create(self, site, "kept").await?;
        restart_all(site, copy)?;
        let mut undone = kept.clone();
        undone.put("undone", rng.random_range(1..4)).await?;
        let dropped = Probe::create(self, site, DROPPED).await?;
        self.insist(site, "backup now").await?;
        let (time, used) = (Time::now(), site.record(DROPPED).await?.group_id);

        let (is_unreachable, puts) = (rng.random(), rng.random_range(0..12));
        let compacted = rng.random::<bool>().then(|| rng.random_range(2..puts + 3));
        self.note(&format!("a rollback; bucket unreachable: {is_unreachable}, puts: {puts}, compacted: {compacted:?}"));
        let usual = self.bucket.mood.lock().clone();
        if is_unreachable {
            self.bucket.mood.lock().throttled = 1.0;
        }
        restart_all(site, set_back)?;
        kept.put("later", puts).await?;
        let newcomer = Probe::create(self, site, "newcomer").await?;
        if let Some(revision) = compacted {
            // A repetition would fail after a lost response.
            let line = format!("kv compact --group kept {revision}");
            self.note(&format!(
                "{line}: {:?}",
                site.command(&self.program, &line).await
            ));
        }
        if site.record("newcomer").await?.group_id <= used {
            self.problem(format!(
                "{RULE}: a new tenant has got an id up to {used}, which the bucket has"
            ));
        }
        *self.bucket.mood.lock() = usual;
        self.insist(site, "backup now").await?;

        if !self.verify("--all").await.is_success {
            self.problem(format!("{RULE}: verify fails"));
        }
        undone.check(RULE, Some(time)).await?;
        for probe in [&kept, &dropped, &newcomer] {
            probe.check(RULE, None).await?;
        }
        kept.end().await?;
        newcomer.end().await?;
        self.forget(site, DROPPED).await
    }
}
