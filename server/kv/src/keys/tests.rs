#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! What is seen at each revision does not depend on whether history was cut, as long as it may be read.

use std::collections::BTreeSet;

use bytes::Bytes;
use multiraft_proto::mvccpb::KeyValue;

use super::*;

/// One key; `p`: a put, `d`: a deletion, one a revision from 2 on.
fn history(changes: &str) -> Keys {
    let mut keys = Keys::default();
    for (main, change) in (2..).zip(changes.chars()) {
        let kv = KeyValue {
            key: Bytes::from_static(b"k"),
            mod_revision: main,
            create_revision: i64::from(change == 'p') * main,
            version: i64::from(change == 'p'),
            ..KeyValue::default()
        };
        let revision = Revision { main, sub: 0 };
        keys.record(&kv.key, |_| Key::new(revision, &kv, 10, 0));
    }
    keys
}

fn seen(keys: &Keys, from: i64, to: i64) -> Vec<Option<i64>> {
    let at = |at| {
        keys.get(b"k")
            .and_then(|key| key.revision_at(at))
            .map(|seen| seen.main)
    };
    (from..=to).map(at).collect()
}

#[test]
fn the_newest_change_up_to_a_revision_is_seen() {
    let keys = history("ppdp");
    assert_eq!(
        seen(&keys, 1, 6),
        [None, Some(2), Some(3), None, Some(5), Some(5)]
    );
}

#[test]
fn what_may_be_read_survives_compaction_and_the_rest_is_dropped() {
    for changes in ["p", "pp", "pd", "pdp", "ppdpp", "pdpd", "pdpdp"] {
        let newest = 1 + i64::try_from(changes.len()).unwrap();
        for compacted in 1..=newest + 1 {
            let mut keys = history(changes);
            let want = seen(&keys, compacted, newest + 1);
            let history = |keys: &Keys| -> Vec<Revision> {
                let key = keys.get(b"k").into_iter();
                key.flat_map(|key| key.history(compacted, newest)).collect()
            };
            let kept = history(&keys);
            let mut dropped = Vec::new();
            assert_eq!(keys.compact(None, 10, compacted, &mut dropped), None);
            assert_eq!(
                seen(&keys, compacted, newest + 1),
                want,
                "{changes} at {compacted}"
            );
            let gone = dropped.iter().map(|dropped| &dropped.revision);
            let all: BTreeSet<_> = kept.iter().chain(gone).map(|r| r.main).collect();
            assert_eq!(all, (2..=newest).collect(), "{changes} at {compacted}");
            assert_eq!(kept.len() + dropped.len(), changes.len());
            assert_eq!(history(&keys), kept, "{changes} at {compacted}");
            let told: Vec<i64> = kept
                .iter()
                .map(|r| r.main)
                .filter(|&r| r >= compacted)
                .collect();
            assert_eq!(
                told,
                (compacted.max(2)..=newest).collect::<Vec<_>>(),
                "to watchers"
            );
        }
    }
}

#[test]
fn keys_are_compacted_in_steps() {
    let mut keys = Keys::default();
    for (main, name) in (2..).zip(["a", "b", "c"]) {
        for (sub, version) in [(0, 1), (1, 0)] {
            let kv = KeyValue {
                key: name.into(),
                mod_revision: main,
                version,
                ..KeyValue::default()
            };
            let revision = Revision { main, sub };
            keys.record(&kv.key, |_| Key::new(revision, &kv, 10, 0));
        }
    }
    let mut dropped = Vec::new();
    let last = keys.compact(None, 2, 9, &mut dropped).unwrap();
    assert_eq!((&*last, dropped.len()), (&b"b"[..], 4));
    assert_eq!(keys.compact(Some(&last), 2, 9, &mut dropped), None);
    assert_eq!(dropped.len(), 6);
    assert_eq!(keys.range(Span::From(b"a")).count(), 0);
}
