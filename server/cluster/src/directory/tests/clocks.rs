//! Countdowns of their real length, under wrong clocks and changing leaders.

use super::*;

const HOUR: u64 = 3600;

/// The minutes until something holds, while each leader lasts for so many minutes and its clock jumps by days.
fn minutes_until(mut directory: Directory, term: u64, is_so: fn(&Catalog) -> bool) -> u64 {
    for minute in 0..10_000 {
        let millis = [9, 0, 3][(minute % 3) as usize] * 24 * HOUR * 1000;
        if minute % term == 0 {
            let led = Duration::ZERO;
            directory = Directory::new(directory.catalog.since(0), Now { led, millis });
        }
        let led = directory.now.led + Duration::from_secs(60);
        let change = directory.tick(Now { led, millis });
        write(&mut directory, change);
        if is_so(&directory.catalog) {
            return minute + 1;
        }
    }
    panic!("the countdown never ends");
}

fn with_deleted_group() -> Directory {
    let mut directory = cluster(3, 1);
    let change = directory.delete_group(&DeleteGroupRequest {
        group: "t0".to_owned(),
        is_forced: true,
        ..DeleteGroupRequest::default()
    });
    write(&mut directory, change.unwrap());
    directory
}

fn is_purged(catalog: &Catalog) -> bool {
    catalog.group(FIRST_GROUP_ID).unwrap().state() == State::Purged
}

#[test]
fn a_deleted_group_stays_for_a_day_and_elections_only_prolong_that() {
    for (term, most_hours) in [(u64::MAX, 24), (600, 26), (7, 48)] {
        let minutes = minutes_until(with_deleted_group(), term, is_purged);
        assert!(
            (24 * 60..=most_hours * 60).contains(&minutes),
            "{term}: {minutes}"
        );
    }
}

#[test]
fn the_day_begins_again_after_an_earlier_release_or_a_recovery() {
    let (mut older, mut lost) = (with_deleted_group(), with_deleted_group());
    edit(&mut older, FIRST_GROUP_ID, |it| it.purge_in_millis = 0);
    edit(&mut lost, FIRST_GROUP_ID, |it| it.purge_in_millis = 1);
    let recovered = founding::recover(lost.catalog.since(0), 1, &[]);
    for directory in [older, Directory::new(recovered, Now::default())] {
        assert_eq!(minutes_until(directory, u64::MAX, is_purged), 24 * 60);
    }
}

#[test]
fn a_maintenance_lasts_as_long_as_was_asked() {
    let mut directory = cluster(3, 1);
    let change = directory.update_node(&UpdateNodeRequest {
        node_id: 2,
        wish: Wish::Maintenance.into(),
        maintenance_millis: HOUR * 1000,
    });
    write(&mut directory, change.unwrap());
    let is_active = |catalog: &Catalog| catalog.node(2).unwrap().wish() == Wish::Active;
    assert_eq!(minutes_until(directory, 7, is_active), 60);
}
