//! A tenant that only gains keys. Its puts can be repeated, so its state stays known through restarts and elections.

use std::collections::BTreeSet;

use multiraft_server_backup::time::Time;

use super::{BUCKET, Disaster, Site};
use crate::Problem;

const CLONE: &str = "clone";

#[derive(Clone)]
pub struct Probe<'a> {
    disaster: &'a Disaster,
    site: &'a Site,
    name: &'static str,
    keys: BTreeSet<String>,
}

impl<'a> Probe<'a> {
    pub async fn create(
        disaster: &'a Disaster,
        site: &'a Site,
        name: &'static str,
    ) -> Result<Self, Problem> {
        disaster
            .insist(site, &format!("group create {name}"))
            .await?;
        let mut probe = Self {
            disaster,
            site,
            name,
            keys: BTreeSet::new(),
        };
        probe.put(name, 1).await?;
        Ok(probe)
    }

    async fn insist(&self, line: &str) -> Result<String, Problem> {
        self.disaster.insist(self.site, line).await
    }

    pub async fn put(&mut self, prefix: &str, count: usize) -> Result<(), Problem> {
        for key in (0..count).map(|number| format!("{prefix}{number}")) {
            self.insist(&format!("kv put --group {} {key} value", self.name))
                .await?;
            self.keys.insert(key);
        }
        Ok(())
    }

    /// The backup must have exactly its keys at this time, or else as the newest point.
    pub async fn check(&self, rule: &str, time: Option<Time>) -> Result<(), Problem> {
        let at = time.map_or(String::new(), |time| format!(" --at {time}"));
        let point = format!("{}{at}", self.name);
        let line = format!("group restore {point} --as {CLONE} {BUCKET}");
        if let Err(status) = self.site.command(&self.disaster.program, &line).await {
            self.disaster.problem(format!(
                "{rule}: {point} is not restored: {}",
                status.message()
            ));
            return Ok(());
        }
        let found = self
            .insist(&format!("kv get --group {CLONE} --keys-only"))
            .await?;
        let found: BTreeSet<_> = found.split_whitespace().map(str::to_owned).collect();
        if found != self.keys {
            self.disaster.problem(format!(
                "{rule}: {point} has {found:?}, and had {:?}",
                self.keys
            ));
        }
        self.disaster.count(&format!("points after a {rule}"));
        self.erase(CLONE).await
    }

    /// Leaves no object that a later fault of the bucket would be wasted on.
    pub async fn end(self) -> Result<(), Problem> {
        self.erase(self.name).await
    }

    async fn erase(&self, name: &str) -> Result<(), Problem> {
        let id = self.site.record(name).await?.group_id.to_string();
        self.insist(&format!("group delete {id} --confirm {id} --now"))
            .await?;
        self.disaster.forget(self.site, &id).await
    }
}
