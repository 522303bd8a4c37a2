//! Tables of what the records say of copies, nodes and seats.

use multiraft_engine::types::NodeId;
use multiraft_server_planner::Health;

use super::*;
use crate::internal::leading::nodes_to_compare;

#[test]
fn a_copy_has_news_for_exactly_the_earlier_ones() {
    let (mut directory, mut copies) = (directory(), Vec::new());
    for name in ["a", "b", "c"] {
        create(&mut directory, &[name.to_owned()]).unwrap();
        copies.push(directory.catalog.clone());
    }
    let recovered = founding::recover(copies[0].since(0), 1, &[]);
    copies.push(Directory::new(recovered, Now::default()).catalog);
    for (from, sender) in copies.iter().enumerate() {
        for (to, mut receiver) in copies.iter().cloned().enumerate() {
            let mut own = *receiver.cluster().unwrap();
            let is_taken = sender.news_for(&own).map(|news| receiver.apply(news));
            assert_eq!(is_taken, (from > to).then_some(true), "{from} {to}");
            assert_eq!(receiver.since(0), copies[from.max(to)].since(0));
            own.directory_id += 1;
            assert_eq!(sender.news_for(&own), None);
        }
    }
}

#[test]
fn a_recovery_revives_its_founder_and_retires_and_informs_the_lost() {
    for wish in [
        Wish::Active,
        Wish::Maintenance,
        Wish::Leaving,
        Wish::Retired,
    ] {
        let mut records = directory().catalog.since(0);
        records.nodes.iter_mut().for_each(|it| it.set_wish(wish));
        let directory = Directory::new(founding::recover(records, 1, &[3]), Now::default());
        let wishes: Vec<_> = directory.catalog.nodes().map(NodeRecord::wish).collect();
        let founder = if wish == Wish::Retired {
            Wish::Active
        } else {
            wish
        };
        assert_eq!(wishes, [founder, wish, Wish::Retired]);
        let [leader, others @ ..] = [1, 2, 3].map(|id| NodeId::new(id).unwrap());
        assert_eq!(nodes_to_compare(&directory, leader), others, "{wish:?}");
    }
}

#[test]
fn the_silence_of_a_node_counts_from_its_enrolment() {
    for led in [0, 100] {
        let mut directory = cluster(3, 1);
        pass(&mut directory, led, &[]);
        let change = directory.enrol(vec![node(4, 7)]);
        write(&mut directory, change.unwrap());
        for (seconds, want) in [
            (9, Health::Late),
            (1, Health::Silent),
            (19, Health::Silent),
            (1, Health::Absent),
            (29, Health::Absent),
            (1, Health::Dead),
        ] {
            pass(&mut directory, seconds, &[4]);
            assert_eq!(directory.health(4), want, "{led}");
        }
    }
}

#[test]
fn a_seat_waits_for_exactly_the_groups_that_can_heal() {
    let (seat, former) = (10_003, Some(Unhealed::FormerVoter(3)));
    let mut directory = cluster(3, 1);
    let change = directory.enrol(vec![node(seat, 8)]);
    write(&mut directory, change.unwrap());
    edit(&mut directory, crate::directory_group(0), |it| {
        it.nodes = vec![1, 2, seat];
    });
    for case @ (state, is_pinned, nodes, want) in [
        (State::Active, false, &[1, 2, 3][..], former),
        (State::Creating, false, &[1, 2, 3], former),
        (State::Deleted, false, &[1, 2, 3], None),
        (State::Active, true, &[1, 2, 3], None),
        (State::Active, false, &[3], None),
        (
            State::Active,
            false,
            &[1, 2],
            Some(Unhealed::MissingVoter(FIRST_GROUP_ID)),
        ),
        (State::Active, false, &[1, seat], None),
        (State::Active, false, &[1, 2, 4], None),
    ] {
        edit(&mut directory, FIRST_GROUP_ID, |it| {
            (it.state, it.is_pinned, it.nodes) = (state.into(), is_pinned, nodes.to_vec());
        });
        assert_eq!(
            check_healed(&directory.catalog, seat).err(),
            want,
            "{case:?}"
        );
        assert_eq!(check_healed(&directory.catalog, 1), Ok(()), "{case:?}");
    }
}

#[test]
fn a_group_avoids_a_node_for_ten_minutes_or_until_it_moves_there() {
    for case @ (seconds, to, is_undone, want) in [
        (599, 5, false, true),
        (600, 5, false, false),
        (1, 4, false, false),
        (1, 4, true, true),
    ] {
        let mut directory = cluster(5, 1);
        let step = Move {
            to,
            is_undone,
            ..Move::default()
        };
        edit(&mut directory, FIRST_GROUP_ID, |it| {
            (it.nodes, it.r#move) = (vec![1, 2, 3], Some(step));
        });
        directory.avoid_node(FIRST_GROUP_ID, 4);
        directory.now.led += Duration::from_secs(seconds);
        directory.update_planner_unfit();
        assert_eq!(
            directory.planner.has_failed(FIRST_GROUP_ID, 4),
            want,
            "{case:?}"
        );
    }
}

#[test]
fn a_voter_without_a_replica_leaves_only_a_managed_group_that_keeps_a_quorum() {
    let mut directory = cluster(5, 1);
    for case @ (voters, is_pinned, age, want) in [
        (1, false, 0, None),
        (2, false, 0, None),
        (3, false, 0, Some(1)),
        (5, false, 0, Some(1)),
        (3, true, 0, None),
        (3, false, 1, None),
    ] {
        edit(&mut directory, FIRST_GROUP_ID, |it| {
            (it.nodes, it.is_pinned) = ((1..=voters).collect(), is_pinned);
        });
        let (revision, mut changed) = (directory.cluster().revision - age, BTreeMap::new());
        directory.missing_replicas = [((FIRST_GROUP_ID, 1), Some(revision))].into();
        directory.handle_missing_replicas(&mut changed);
        let step = changed.get(&FIRST_GROUP_ID).and_then(|it| it.r#move);
        assert_eq!(step.map(|it| it.from), want, "{case:?}");
    }
}

#[test]
fn a_survey_shows_no_node_as_up_whose_disk_has_just_failed() {
    let mut directory = cluster(3, 1);
    for (has_failed, want) in [(false, "UP"), (true, "SILENT"), (false, "UP")] {
        directory.observe(ReportRequest {
            node: directory.catalog.node(2).cloned(),
            copy: Some(directory.cluster()),
            has_failed,
            ..ReportRequest::default()
        });
        assert_eq!(directory.survey(1).nodes[1].health().as_str_name(), want);
    }
}

#[test]
fn a_recovery_forgets_that_a_lost_node_was_an_outcast() {
    let mut directory = cluster(3, 1);
    edit(&mut directory, FIRST_GROUP_ID, |it| {
        (it.nodes, it.outcasts) = (vec![1], vec![2, 3]);
    });
    let recovered = founding::recover(directory.catalog.since(0), 1, &[3]);
    let catalog = Directory::new(recovered, Now::default()).catalog;
    assert_eq!(catalog.group(FIRST_GROUP_ID).unwrap().outcasts, [2]);
}

#[test]
fn a_report_is_not_credible_with_an_outcast_or_for_an_older_record() {
    let directory = cluster(3, 1);
    let mut record = directory.catalog.find("t0").unwrap().clone();
    (record.nodes, record.outcasts) = (vec![1], vec![2]);
    for (other, age, want) in [(3, 0, true), (2, 0, false), (3, 1, false)] {
        let mut seen = sighting(&record, vec![1, other], record.configuration + 1);
        seen.revision -= age;
        assert_eq!(directory.is_credible(&record, &seen), want, "{other} {age}");
    }
}
