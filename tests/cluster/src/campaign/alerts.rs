//! The conditions of the shipped alerts that compare one series with a number. Their `for` clauses are ignored.

use super::pages::INTERVAL;
use super::{Campaign, NODES};
use crate::Problem;
use crate::directory::{persist, require};

const RULES: &str = include_str!("../../../../server/deploy/monitoring/alerts.yml");

impl Campaign {
    /// Scrapes all nodes until their alerts are right.
    pub async fn await_alerts(
        &self,
        wanted: &str,
        is_right: impl Fn(&[String]) -> bool,
    ) -> Result<(), Problem> {
        let look = || async {
            let alerts = self.alerts().await;
            if !is_right(&alerts) {
                tokio::time::sleep(INTERVAL).await;
            }
            require(is_right(&alerts), &alerts)
        };
        persist(wanted, self.patience(), look).await
    }

    /// The alerts whose conditions hold, each with its node and sample.
    async fn alerts(&self) -> Vec<String> {
        let mut alerts = Vec::new();
        for node in NODES {
            let page = self.page(node, "/metrics").await;
            let page = page.unwrap_or_else(|_| r#"up{job="multiraft"} 0"#.to_owned());
            alerts.extend(
                raised(&page).map(|(name, sample)| format!("{name} at node {node}: {sample}")),
            );
        }
        alerts
    }
}

fn raised(page: &str) -> impl Iterator<Item = (&'static str, &str)> {
    RULES.split("- alert: ").skip(1).filter_map(|rule| {
        let condition = rule.split_once("expr: ")?.1.lines().next()?;
        Some((rule.lines().next()?, find_sample(condition, page)?))
    })
}

/// A sample for which `SERIES{LABELS} > NUMBER` holds, or the same with `==` or below `max by (job)`.
fn find_sample<'a>(condition: &str, page: &'a str) -> Option<&'a str> {
    let words: Vec<_> = condition
        .trim_start_matches("max by (job) ")
        .split(' ')
        .collect();
    let (selector, order, limit) = match words[..] {
        [selector, ">", limit] => (selector, std::cmp::Ordering::Greater, limit),
        [selector, "==", limit] => (selector, std::cmp::Ordering::Equal, limit),
        _ => return None,
    };
    let limit: f64 = limit.parse().ok()?;
    let selector = selector.trim_matches(['(', ')', '}']);
    let (series, matchers) = selector.split_once('{').unwrap_or((selector, ""));
    page.lines().find(|sample| {
        let Some((labels, value)) = sample
            .strip_prefix(series)
            .and_then(|it| it.rsplit_once(' '))
        else {
            return false;
        };
        let has = |(label, values): (&str, &str)| {
            let mut values = values.trim_matches(['~', '"']).split('|');
            values.any(|value| labels.contains(&format!("{label}=\"{value}\"")))
        };
        (labels.is_empty() || labels.starts_with('{'))
            && matchers
                .split(',')
                .filter_map(|it| it.split_once('='))
                .all(has)
            && value
                .parse()
                .is_ok_and(|it: f64| it.partial_cmp(&limit) == Some(order))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_raises_the_alert_whose_condition_it_meets() {
        for (sample, want) in [
            ("multiraft_disk_full 1", Some("MultiraftDiskFull")),
            ("multiraft_disk_full 0", None),
            ("multiraft_disk_fuller 1", None),
            (r#"up{job="multiraft"} 0"#, Some("MultiraftNodeDown")),
            (
                r#"multiraft_cluster_nodes{wish="leaving",health="dead"} 1"#,
                Some("MultiraftNodeDead"),
            ),
            (
                r#"multiraft_cluster_nodes{wish="retired",health="dead"} 1"#,
                None,
            ),
        ] {
            assert_eq!(raised(sample).next().map(|it| it.0), want, "{sample}");
        }
    }
}
