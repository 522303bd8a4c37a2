//! The samples are bytes that release 0.5.0 has encoded. They never change.

use crate::description::{Description, Standing, Stop};
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::extensions::formats::{Announcement, Formats};
use crate::raft::extensions::lineage::{Lineage, Mark};
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId, Term};

const SAMPLES: &str = include_str!("samples.txt");

fn sample(name: &str) -> Vec<u8> {
    let hex = SAMPLES
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let hex = hex.expect("the sample exists");
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn id(node: u32) -> NodeId {
    NodeId::new(node).expect("not zero")
}

fn member(role: MemberRole, host: &str) -> Member {
    let (host, port) = (host.to_owned(), 5679);
    let address = PeerAddress { host, port };
    Member { role, address }
}

fn plain() -> Membership {
    let members = [
        (id(1), member(MemberRole::Voter, "one")),
        (id(2), member(MemberRole::Voter, "two")),
        (id(3), member(MemberRole::Witness, "three")),
    ];
    Membership::new(members.into())
}

fn founded() -> Membership {
    let mut membership = Membership {
        formats: Formats::founding(2),
        ..plain()
    };
    membership.record_founders();
    membership
}

fn change() -> ConfChange {
    let announce = |(node, format)| {
        (
            id(node),
            Announcement {
                format,
                founded_in: 2,
            },
        )
    };
    let steps = vec![Change::Remove(id(2)), Change::Voter(id(4))];
    ConfChange {
        addresses: [(id(4), member(MemberRole::Voter, "four").address)].into(),
        incarnations: [(id(1), 71), (id(4), 74)].into(),
        formats: [(1, 3), (2, 3), (4, 4)].map(announce).into(),
        ..ConfChange::new(Transition::Implicit, steps)
    }
}

fn lineage(founding: Option<u32>, terms: u32) -> Lineage {
    let mark = |term: u32| Mark {
        term: Term(term.into()),
        first_index: Index(10 * u64::from(term)),
        previous_term: Term(u64::from(term) - 1),
        random: 0xffff_ff00 + term,
    };
    let marks = (1..=terms).map(mark).collect();
    Lineage { founding, marks }
}

fn descriptions() -> [(&'static str, Description); 9] {
    let of = |standing| Description::new(standing, plain());
    let rejoin_target = Some(member(MemberRole::Learner, "elsewhere"));
    let joint = founded().changed(&change(), Index(9)).expect("it is valid");
    let all = Description {
        lineage: lineage(Some(7), 2),
        rejoin_target: rejoin_target.clone(),
        stop: Some(Stop::Exporting),
        ..Description::new(Standing::Quarantined, joint)
    };
    let witness = Description {
        is_witness: true,
        ..of(Standing::Joining)
    };
    let with_lineage = |lineage| Description {
        lineage,
        ..of(Standing::Member)
    };
    [
        ("plain", of(Standing::Member)),
        ("founders", Description::new(Standing::Member, founded())),
        ("lineage", with_lineage(lineage(Some(7), 2))),
        ("long-lineage", with_lineage(lineage(None, 20))),
        ("barrier", witness),
        (
            "rejoin",
            Description {
                rejoin_target,
                ..of(Standing::Left)
            },
        ),
        (
            "export",
            Description {
                stop: Some(Stop::Exporting),
                ..of(Standing::Member)
            },
        ),
        ("all", all),
        ("no-members", Description::lost(None)),
    ]
}

/// The founders need their own comparison, because the equality of memberships ignores them.
fn assert_same(found: &Membership, want: &Membership, name: &str) {
    assert_eq!(
        (found, found.founders.digests),
        (want, want.founders.digests),
        "{name}"
    );
}

#[test]
fn each_note_becomes_its_field_and_survives_the_next_write() {
    for (name, want) in descriptions() {
        let read = Description::decode(&sample(name)).expect(name);
        let rewritten = Description::decode(&read.encode()).expect(name);
        for found in [read, rewritten] {
            assert_eq!(found, want, "{name}");
            assert_same(&found.membership, &want.membership, name);
        }
    }
}

/// The header of a snapshot file has the membership alone.
#[test]
fn a_membership_keeps_its_founders_and_skips_the_other_notes() {
    for (name, want) in descriptions() {
        let found = Membership::decode(&sample(name)[2..]).expect(name);
        assert_same(&found, &want.membership, name);
    }
}

#[test]
fn changes_of_both_versions_are_read() {
    assert_eq!(
        ConfChange::decode(&sample("change-with-formats")),
        Ok(change())
    );
    let mut without_formats = change();
    without_formats.formats.clear();
    assert_eq!(ConfChange::decode(&sample("change")), Ok(without_formats));
}

#[test]
fn a_cut_or_extended_description_is_refused() {
    let bytes = sample("all");
    for end in 0..bytes.len() {
        assert!(Description::decode(&bytes[..end]).is_err(), "cut at {end}");
    }
    assert!(Description::decode(&[&bytes[..], &[0]].concat()).is_err());
}
