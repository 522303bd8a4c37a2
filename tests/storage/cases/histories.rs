//! Random histories of the log, checked against its model.

use multiraft_judges::fuzz::random_input;
use multiraft_tests_storage::histories::logdb_ops;

/// Histories long enough that segments are given back, which the inputs in `fuzz/seeds` are not.
#[test]
#[ignore = "takes long"]
fn random_histories_of_the_log_hold() {
    for (seeds, max_bytes) in [(0..400, 2_000), (400..440, 20_000)] {
        for seed in seeds {
            println!("seed {seed} of {max_bytes} bytes"); // the last one shown is the one that fails
            logdb_ops(&random_input(seed, max_bytes));
        }
    }
}
