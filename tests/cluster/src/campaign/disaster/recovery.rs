//! The day after: `verify`, the dry run and the restore must agree with each other, and with each tenant's past.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_server_backup::time::Time;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::super::RETRY;
use super::judge::{Told, judge};
use super::tenant::{Kind, OWNERS_LEASE, TTL, Tenant, remaining};
use super::{BUCKET, Disaster, Site};
use crate::Problem;
use crate::directory::persist;

/// Leaders look at their revisions once a second, and at their leases twice.
const SLACK: Duration = Duration::from_millis(2500);

/// The result of a command with `--json`.
pub struct Output {
    pub is_success: bool,
    text: String,
    /// The objects by the names of their tenants.
    rows: BTreeMap<String, Value>,
}

impl Output {
    pub fn of(outcome: Result<String, tonic::Status>) -> Self {
        let is_success = outcome.is_ok();
        let text = outcome.unwrap_or_else(|status| status.message().to_owned());
        let rows = text.lines().filter_map(|it| serde_json::from_str(it).ok());
        let named = |row: Value| Some((row["name"].as_str()?.to_owned(), row));
        let rows = rows.filter_map(named).collect();
        Self {
            is_success,
            text,
            rows,
        }
    }

    pub fn row(&self, name: &str) -> &Value {
        self.rows.get(name).unwrap_or(&Value::Null)
    }
}

fn time(value: &Value) -> Option<Time> {
    value.as_str()?.parse().ok()
}

impl Disaster {
    pub(super) fn slack(site: &Site) -> Duration {
        SLACK + *site.cluster.stall.lock()
    }

    pub(super) async fn verify(&self, flags: &str) -> Output {
        let line = format!("backup verify --json {flags} {BUCKET}");
        let output = Output::of(self.program.run(&line).await);
        self.note(&format!("{line}\n{}", output.text));
        output
    }

    pub(super) async fn json(&self, site: &Site, line: &str) -> Output {
        let line = format!("{line} --json {BUCKET}");
        let output = Output::of(site.command(&self.program, &line).await);
        self.note(&format!("{line}\n{}", output.text));
        output
    }

    /// Restores all tenants with `line`, and judges them.
    pub(super) async fn recover(
        &self,
        site: &Site,
        line: &str,
        (verified, asked): (&Output, Option<Time>),
    ) -> Result<Output, Problem> {
        let planned = self.json(site, &format!("{line} --dry-run")).await;
        let (restored, ()) = tokio::select! {
            done = async { tokio::join!(self.json(site, line), self.check_lease_clock(site)) } => done,
            () = sleep(3 * self.patience()) => return Err(Problem(format!("{line} does not end, or lacks a tenant"))),
        };
        if !(planned.is_success && restored.is_success) {
            self.problem(format!("quorum: {line} has failed: {}", restored.text));
        }
        for tenant in &self.tenants {
            let (name, row) = (&tenant.name, restored.row(&tenant.name));
            let (check, plan) = (verified.row(name), planned.row(name));
            let is_verified = check["errors"].as_array().is_some_and(Vec::is_empty);
            let differs = |other: &Value| {
                other["revision"]
                    .as_i64()
                    .is_some_and(|it| row["revision"] != it)
            };
            if differs(plan) || (is_verified && asked.is_none() && differs(check)) {
                self.problem(format!("plan: {name} got {row}, after {check} and {plan}"));
            }
            if row["newRevision"].as_i64() <= Some(tenant.newest().revision) {
                self.problem(format!("revisions: {name} got {row}"));
                continue;
            }
            let is_warned = row["warnings"].as_array().is_some_and(|it| !it.is_empty());
            let complete = match asked {
                Some(asked) => (!is_warned).then_some(asked),
                None => time(&check["completeUntil"]).filter(|_| is_verified),
            };
            self.count(if is_warned {
                "warned points"
            } else {
                "plain points"
            });
            self.check_point(site, tenant, (name, &restored), (complete, asked))
                .await?;
        }
        Ok(restored)
    }

    async fn check_point(
        &self,
        site: &Site,
        tenant: &Tenant,
        (name, output): (&str, &Output),
        (complete, asked): (Option<Time>, Option<Time>),
    ) -> Result<(), Problem> {
        let row = output.row(name);
        let told = Told {
            revision: row["revision"].as_i64().unwrap_or(0),
            time: time(&row["time"]).unwrap_or_default(),
            complete,
            asked,
            doubts_users: row["warnings"].to_string().contains("changed users"),
        };
        let read = || tenant.read(site.client(name));
        let found = persist(name, self.patience(), read).await?;
        if let Err(text) = judge(&tenant.past.lock(), &told, &found, Self::slack(site)) {
            self.problem(format!("moment: {name} got {row}: {text}"));
        }
        Ok(())
    }

    /// The lease of the slowest tenant has aged only since the last call that did not find it.
    async fn check_lease_clock(&self, site: &Site) {
        let (client, mut absent) = (site.client(&self.tenants[0].name), Instant::now());
        loop {
            let began = Instant::now();
            match remaining(&client, OWNERS_LEASE).await {
                // The lease does not exist. The judge of the point decides whether it is that old.
                Ok(-1) => return,
                Ok(left) => {
                    let age = Duration::from_secs(TTL.abs_diff(left));
                    if age > absent.elapsed() + Self::slack(site) {
                        self.problem(format!(
                            "leases: a lease is {age:?} old when its tenant is served"
                        ));
                    }
                    return self.count("lease clocks");
                }
                Err(status) if status.code() == tonic::Code::NotFound => absent = began,
                Err(_) => {}
            }
            sleep(RETRY).await;
        }
    }

    /// Clones revisions of each tenant that changes. One beyond a lost object may fail.
    pub(super) async fn check_revisions(
        &self,
        site: &Site,
        (source, restored): (&str, &Output),
        verified: &Output,
        rng: &mut SmallRng,
    ) -> Result<(), Problem> {
        for tenant in self
            .tenants
            .iter()
            .skip(1)
            .filter(|it| it.kind != Kind::Full)
        {
            let (name, first) = (&tenant.name, self.first_revision(tenant));
            let last = restored.row(name)["revision"].as_i64().unwrap_or(0);
            for revision in (first..last).sample(rng, self.options.points) {
                let copy = format!("{name}-at-{revision}");
                let line =
                    format!("group restore {name} --revision {revision} --as {copy} {source}");
                let output = self.json(site, &line).await;
                if output.is_success {
                    self.count("points by revision");
                    self.check_point(site, tenant, (&copy, &output), (None, None))
                        .await?;
                } else if verified.is_success {
                    self.problem(format!(
                        "plan: verify has passed, and {line} fails: {}",
                        output.text
                    ));
                }
            }
        }
        Ok(())
    }

    /// The first revision after the tenant's preparation.
    fn first_revision(&self, tenant: &Tenant) -> i64 {
        let (past, since) = (tenant.past.lock(), *self.prepared.lock());
        let later = past.iter().find(|version| version.begun > since);
        later.map_or(i64::MAX, |version| version.revision)
    }
}
