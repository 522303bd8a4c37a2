//! Each rule rejects a restore that differs from a sound one in a single respect.

use super::*;

fn at(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs())
}

fn keys(revision: i64) -> Keys {
    let pair = KeyValue {
        mod_revision: revision,
        ..KeyValue::default()
    };
    [(Bytes::new(), pair)].into()
}

/// Revision N is written at 10 N seconds. Revision 3 is shipped at 35, and 7 and 8 are compacted too early.
fn past() -> Past {
    let mut past = Past::new(at(10));
    for revision in 2..10 {
        past.push(
            revision,
            keys(revision),
            at(10 * revision)..at(10 * revision + 1),
        );
    }
    past.shipped.push((at(35), 2));
    past.endangered.push(7..=8);
    past
}

#[test]
fn each_rule_rejects_its_violation() {
    let revision = |revision: usize| Point::Version(revision - 1);
    let time = |seconds| Point::Time(at(seconds));
    for (point, outcome, gap, verdict) in [
        (revision(4), Ok(4), None, Ok("by revision")),
        (revision(4), Ok(3), None, Err("those of revision 3")),
        (revision(4), Ok(99), None, Err("never had")),
        (time(45), Ok(4), None, Ok("by time")),
        (time(45), Ok(3), None, Ok("early")),
        (time(45), Ok(2), None, Err("those of revision 2")),
        (time(49), Ok(5), None, Err("those of revision 5")),
        (revision(7), Err("gap"), Some(7..=8), Ok("in gaps")),
        (time(75), Err("gap"), Some(7..=8), Ok("in gaps")),
        (revision(7), Err("gap"), None, Err("outside")),
        (revision(7), Err("damage"), Some(7..=8), Err("outside")),
        (revision(6), Err("gap"), Some(7..=8), Err("outside")),
        (time(55), Err("gap"), Some(7..=8), Err("outside")),
        (revision(6), Err("gap"), Some(6..=8), Err("no compaction")),
        (revision(1), Err("too old"), None, Ok("expired")),
        (revision(2), Err("too old"), None, Err("outside")),
    ] {
        let restore = Restore {
            point,
            keys: outcome.map(keys).map_err(str::to_owned),
            gaps: gap.into_iter().collect(),
            kept_since: at(25),
        };
        match (judge(&past(), &restore), verdict) {
            (Ok(kind), Ok(words)) if kind.ends_with(words) => {}
            (Err(text), Err(words)) if text.contains(words) => {}
            other => panic!("{point:?}, {outcome:?}: {other:?}"),
        }
    }
}
