//! A broken rule is a panic, which the judges turn into its message.

pub use multiraft_tests_seeds::caught;
