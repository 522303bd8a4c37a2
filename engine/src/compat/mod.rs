pub(crate) mod raft_paths;
