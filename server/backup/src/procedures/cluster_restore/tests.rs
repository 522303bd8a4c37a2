//! The decisions before an import. The source has no base, so no test gets as far as a connection.
#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

use futures_util::FutureExt;
use multiraft_proto::cluster::Policy;
use tokio::runtime::Runtime;

use super::*;
use crate::tests::records::{Clusters, group};

/// A restore from directory 1 into directory 3.
async fn restore(clusters: &Clusters, at: Option<Time>) -> Restore {
    let location = Location {
        access: clusters.access(),
        directory: Some(1),
        needs_records: true,
        note: |_| {},
    };
    Restore {
        request: Request {
            at,
            dry_run: true,
            options: Options::default(),
        },
        source: Source::open(WHAT, location, Fallback::TheOnlyOne)
            .await
            .unwrap(),
        wanted: Vec::new(),
        target_directory_id: 3,
        existing_groups: Vec::new(),
        source_and_successors: Vec::new(),
        transfers: Semaphore::new(MAX_CONCURRENT_GROUPS),
    }
}

#[test]
fn a_tenant_gets_its_newest_revocations_and_no_name_or_port_of_another() {
    let (clusters, runtime) = (Clusters::new(), Runtime::new().unwrap());
    let record = |id, state, (name, port): (&str, u32), generation| GroupRecord {
        name: name.to_owned(),
        policy: Some(Policy {
            port,
            credential_generation: generation,
            oldest_credential_generation: generation,
            ..Policy::default()
        }),
        ..group(id, id, state)
    };
    // The columns: the tenant then, the tenant now, another tenant now, and the result.
    let cases = [
        (("a", 1), ("a", 1), (State::Active, ("b", 2)), ("a", 1)),
        (("a", 1), ("c", 3), (State::Active, ("b", 2)), ("a", 1)),
        (
            ("a", 1),
            ("c", 3),
            (State::Active, ("a", 2)),
            ("restored-7", 1),
        ),
        (("a", 1), ("c", 3), (State::Active, ("b", 1)), ("a", 0)),
        (
            ("a", 1),
            ("c", 3),
            (State::Creating, ("a", 1)),
            ("restored-7", 0),
        ),
        (("a", 1), ("c", 3), (State::Deleted, ("a", 1)), ("a", 1)),
        (("", 0), ("c", 3), (State::Active, ("", 0)), ("", 0)),
    ];
    for (revision, case @ (then, now, (state, other), want)) in (1..).zip(cases) {
        let own = |address, generation| record(7, State::Active, address, generation);
        clusters.record(1, revision, &[own(now, 2), record(8, state, other, 1)]);
        let restore = runtime.block_on(restore(&clusters, Some(Time(0))));
        let found = runtime.block_on(restore.record(&own(then, 1)));
        assert_eq!(found.unwrap(), own(want, 2), "{case:?}");
    }
}

#[test]
fn a_tenant_is_read_unless_it_is_present_or_erased() {
    let (clusters, runtime) = (Clusters::new(), Runtime::new().unwrap());
    let wanted = [group(7, 7, State::Active)];
    clusters.record(1, 1, &wanted);
    let no_base = crate::Error::NoBase { group: 7 }.to_string();
    // The columns: the tenant's groups in this cluster, its group in an heir, and the outcome.
    let cases = [
        (&[State::Active][..], State::Purged, "exists"),
        (&[State::Deleted], State::Active, "exists"),
        (&[State::Purged, State::Active], State::Active, "exists"),
        (&[State::Deleted, State::Purged], State::Active, "erased"),
        (&[], State::Purged, "erased"),
        (&[], State::Deleted, &no_base),
        (&[], State::Active, &no_base),
    ];
    for (revision, case @ (present, heir, want)) in (1..).zip(cases) {
        clusters.record(2, revision, &[group(8, 7, heir)]);
        let restore = Restore {
            wanted: wanted.to_vec(),
            existing_groups: (9..)
                .zip(present)
                .map(|(id, it)| group(id, 7, *it))
                .collect(),
            source_and_successors: vec![clusters.tenants(2).into()],
            ..runtime.block_on(restore(&clusters, None))
        };
        let running = restore.run().collect::<Vec<_>>();
        let outcomes = match present {
            [] => runtime.block_on(running),
            _ => running
                .now_or_never()
                .expect("a present tenant needs no I/O"),
        };
        let found = match &outcomes[..] {
            [(_, Ok(Outcome::Exists))] => "exists".to_owned(),
            [(_, Ok(Outcome::Erased))] => "erased".to_owned(),
            [(_, Err(error))] => error.to_string(),
            _ => panic!("{case:?}"),
        };
        assert!(found.contains(want), "{case:?}: {found}");
    }
}
