use super::*;
use crate::types::NodeId;

const MIB: u64 = 1 << 20;
const GROUP: GroupId = GroupId(1);

/// An account, and the free bytes of its large volume.
fn account(free_mib: u64) -> (Arc<Account>, Arc<AtomicU64>) {
    let free = Arc::new(AtomicU64::new(free_mib * MIB));
    let shared = Arc::clone(&free);
    let gauge = move || Ok(Volume::large(shared.load(Ordering::Relaxed)));
    (Account::new(RESERVE_BYTES, gauge), free)
}

fn fill(account: &Account, free: &AtomicU64, mib: u64) {
    free.fetch_sub(mib * MIB, Ordering::Relaxed);
    account.measure();
}

fn write_file(account: &Arc<Account>, free: &AtomicU64, mib: u64) -> Arc<Claim> {
    let loan = account.grant_loan(GROUP, Purpose::Transfer, mib * MIB);
    let claim = loan.expect("it fits");
    claim.on_written(mib * MIB);
    claim.on_finished();
    fill(account, free, mib);
    claim
}

#[test]
fn floors_follow_a_small_volume_and_are_fixed_on_a_large_one() {
    for (capacity_mib, floors) in [
        (0, [576, 320, 288, 256, 16]),
        (1 << 20, [576, 320, 288, 256, 16]),
        (1024, [576, 320, 288, 256, 16]),
        (256, [144, 80, 72, 64, 4]),
    ] {
        let account = Account::fixed(Volume {
            capacity_bytes: capacity_mib * MIB,
            free_bytes: 0,
        });
        let priorities = [
            Priority::Spare,
            Priority::Puts,
            Priority::SharedEntries,
            Priority::Entries,
            Priority::Control,
        ];
        assert_eq!(
            priorities.map(|priority| account.floor(priority) / MIB),
            floors
        );
    }
}

#[test]
fn two_claims_do_not_count_on_the_same_bytes_and_hold_up_no_put() {
    let (account, _) = account(420);
    let first = account.claim(Priority::Puts, 60 * MIB).expect("it fits");
    assert!(account.claim(Priority::Puts, 60 * MIB).is_err());
    assert_eq!(account.room(Priority::Puts), 100 * MIB);
    assert!(account.claim(Priority::Accepted, 420 * MIB).is_ok());
    drop(first);
    assert!(account.claim(Priority::Puts, 100 * MIB).is_ok());
}

#[test]
fn a_loan_causes_no_refusal_and_is_recalled_before_puts_need_its_bytes() {
    let (account, free) = account(1000);
    let file = write_file(&account, &free, 800);
    assert_eq!(account.room(Priority::Puts), 680 * MIB);
    assert!(!account.is_recalled(GROUP));
    fill(&account, &free, 110);
    assert!(account.admits(Priority::Puts));
    assert!(account.is_recalled(GROUP) && file.check_recall().is_err());
    fill(&account, &free, 30);
    assert!(!account.admits(Priority::Puts) && account.admits(Priority::Freeing));
}

#[test]
fn only_one_large_transfer_borrows_from_the_reserve_and_no_fallback_does() {
    let (account, free) = account(300);
    let fits = |purpose, mib| account.grant_loan(GroupId(2), purpose, mib * MIB).is_ok();
    assert!(!fits(Purpose::Fallback, 57) && !fits(Purpose::Transfer, 173));
    let _file = write_file(&account, &free, 50);
    assert!(!fits(Purpose::Transfer, 50) && fits(Purpose::Transfer, 1));
    assert!(!account.end_loans(GROUP));
    assert!(account.admits(Priority::Entries));
}

#[test]
fn a_file_that_stays_counts_as_used() {
    let (account, free) = account(500);
    let _file = write_file(&account, &free, 100);
    assert!(account.end_loans(GROUP));
    account.measure();
    assert_eq!(account.room(Priority::Puts), 80 * MIB);
}

#[test]
fn a_received_state_must_fit_above_the_floor_of_puts() {
    let (account, _) = account(400);
    let receive = |mib, growth| account.receive(GROUP, mib * MIB, growth * MIB, Priority::Puts);
    assert!(receive(90, 90).is_err() && receive(90, 10).is_ok());
    assert!(account.receive(GROUP, u64::MAX, 1, Priority::Puts).is_err());
    assert_eq!(account.room(Priority::Optional), 48 * MIB);
}

#[test]
fn a_refused_claim_asks_once_for_the_spares() {
    let (account, _) = account(1000);
    let mut refusals = 0;
    assert!(!account.should_free_space(&mut refusals));
    assert!(account.claim(Priority::Optional, 700 * MIB).is_err());
    assert!(account.should_free_space(&mut refusals));
    assert!(!account.should_free_space(&mut refusals));
}

#[test]
fn a_slow_peer_holds_up_only_its_own_files() {
    let slots = Arc::<Slots>::default();
    let take = |peer, bytes| slots.take(NodeId::new(peer).expect("it is not zero"), bytes);
    let mut large: Vec<_> = std::iter::from_fn(|| take(1, 8 * MIB)).collect();
    let small: Vec<_> = std::iter::from_fn(|| take(2, 100)).collect();
    assert_eq!((large.len(), small.len()), (4, 256));
    large.pop();
    assert!(take(1, 8 * MIB).is_some());
}
