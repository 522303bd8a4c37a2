//! Divides `--memory` among the node's indexes, caches and buffers.
//!
//! An *index* is a group's in-memory map of its keys. Indexes grow with the data, so the budgets are recomputed as they grow.
//!
//! Two sizes are inputs. The *system limit* is the memory of the machine or cgroup. The *total* is `--memory`, which defaults to half
//! of the system limit.
//!
//! The state machine gets half of the total. Three *buffers* have their own flags, and a default size of at most 256 MiB:
//!
//! | Buffer | Flag | Default with `--memory` | Default without `--memory` |
//! |---|---|---|---|
//! | Responses | `--answer-memory` | 1/8 of the total | 1/3 of the unused memory |
//! | Requests | `--request-memory` | 1/16 of the total | 1/6 of the unused memory |
//! | Proposals | `--queue-size` | 1/16 of the total | 1/6 of the unused memory |
//!
//! The *unused memory* is the system limit, less `BASE_BYTES` and the indexes.
//!
//! The response buffer is also called the *main budget*. One response may take at most three quarters of it. A *large response* is a
//! read's response that exceeds this limit. It needs a separate budget, which [`MemoryShares::large_response`] sizes.

use super::{ClientLimits, Config};

/// The minimum of `--memory`.
pub(super) const MIN_BYTES: u64 = 128 << 20;
/// The memory of a busy node without indexes: its code, threads, log and smallest buffers.
pub(crate) const BASE_BYTES: u64 = 80 << 20;
/// The default `--max-calls` allows at most one open call for this many bytes of the system limit. An open call takes about 8 KiB,
/// so all calls together may take a quarter of the memory.
const MEMORY_PER_CALL: u64 = 32 << 10;
/// The smallest default size of a buffer. A buffer must hold several requests of the largest size.
const MIN_BUFFER_BYTES: u64 = 16 << 20;
/// The largest default size of each buffer that has its own flag.
const DEFAULT_BUFFER_BYTES: u64 = 256 << 20;
/// The largest message that gRPC libraries accept.
const MAX_RESPONSE_BYTES: u64 = (2 << 30) - 1;

/// The flags whose defaults depend on the available memory.
pub(super) const BUDGET_FLAGS: [&str; 4] =
    ["queue-size", "request-memory", "answer-memory", "max-calls"];

/// The memory budget of each consumer, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryShares {
    /// The budget of the key-value state machine: its indexes, cached values and unflushed changes.
    pub machine: u64,
    /// The cache of Raft log entries.
    pub entry_cache: usize,
    /// The budget for committed entries that wait to be applied.
    pub applying: usize,
    /// The budget for writes that await their result (`--queue-size`).
    pub proposals: usize,
    /// The limits for clients, including the sizes of the request buffer and the response buffer.
    pub clients: ClientLimits,
    /// The size limit for a large response. It is 0 if large responses have no budget.
    pub large_response: usize,
    /// The amount that each large response also reserves in the main budget. It is 0 if the memory suffices to fill both budgets.
    pub large_deposit: usize,
}

impl MemoryShares {
    /// Returns the budgets of a node without indexes. `system_limit` is in bytes, and `None` if it is unknown.
    pub fn of(config: &Config, system_limit: Option<u64>) -> Self {
        Self::with_indexes(config, system_limit, 0)
    }

    /// Returns the budgets that remain while the indexes take `index_bytes`.
    pub fn with_indexes(config: &Config, system_limit: Option<u64>, index_bytes: u64) -> Self {
        // The default is half of the system limit, or 4 GiB if that is unknown.
        let default_total = || system_limit.map_or(4 << 30, |limit| limit / 2);
        let total = config.memory.unwrap_or_else(default_total).max(MIN_BYTES);
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let system_bytes = system_limit.unwrap_or(u64::MAX);
        // A small buffer makes the node refuse requests. Without `--memory`, the buffers therefore share all unused memory.
        let unused = system_bytes.saturating_sub(BASE_BYTES + index_bytes);
        // Requests and proposals each get half as much as responses. A response takes twice its size while it is encoded.
        let response_share = match config.memory {
            Some(_) => total / 8,
            None => unused / 3,
        };
        let is_given = |flag| config.given_budgets.contains(&flag);
        // A buffer keeps its `configured` size if its flag was set, or if that size is not the default. Otherwise the buffer gets
        // `share`, clamped between `MIN_BUFFER_BYTES` and `DEFAULT_BUFFER_BYTES`.
        let buffer_size = |flag, configured: u64, share: u64| match configured {
            DEFAULT_BUFFER_BYTES if !is_given(flag) => {
                to_usize(share.clamp(MIN_BUFFER_BYTES, configured))
            }
            _ => to_usize(configured),
        };
        let limits = config.limits;
        let calls = if limits.calls == ClientLimits::default().calls && !is_given("max-calls") {
            limits.calls.min(to_usize(system_bytes / MEMORY_PER_CALL))
        } else {
            limits.calls
        };
        // `unassigned` estimates the part of the total that no other budget takes. The formula is exact for `--memory 2GiB`, where
        // 252 MiB remain after these budgets, in MiB:
        // - 1024 for the state machine, 4 for `entry_cache`, 64 for `applying`, and 128 for proposals.
        // - 2 * 128 for requests, which have one budget divided among client addresses and one divided among groups.
        // - 256 for responses, and another 64 for the fallback budget of responses to writes.
        // A larger `--memory` leaves more than the estimate, because most of these budgets have an upper bound.
        let unassigned = total / 8 - (4 << 20);
        // A main budget of the default size already holds a response of 192 MiB. A separate budget for large responses is useful only
        // if it holds more.
        let can_use_unassigned = limits.answer_bytes as u64 == DEFAULT_BUFFER_BYTES
            && unassigned > DEFAULT_BUFFER_BYTES * 3 / 4;
        let answer_bytes = buffer_size("answer-memory", limits.answer_bytes as u64, response_share);
        // The budget for a large response has three cases:
        // 1. The main budget was reduced to fit the system limit. One large response may still take up to 192 MiB, as far as the memory
        //    allows. That response also reserves half of the main budget, because the memory does not suffice to fill both budgets.
        // 2. `can_use_unassigned` is true. A large response gets the unassigned memory.
        // 3. In all other cases there is no such budget.
        let is_main_budget_reduced = config.memory.is_none() && answer_bytes < limits.answer_bytes;
        let (large_response, large_deposit) = if is_main_budget_reduced {
            let default_limit = DEFAULT_BUFFER_BYTES * 3 / 4;
            // `index_bytes` is subtracted a second time: a range read over many small keys needs working memory in proportion to the
            // size of their index.
            let free_for_range = unused.saturating_sub(index_bytes);
            // The response may take two fifths of `free_for_range`, because encoding it temporarily doubles its memory.
            (
                to_usize(default_limit.min(free_for_range / 5 * 2)),
                answer_bytes / 2,
            )
        } else if can_use_unassigned {
            (to_usize(unassigned.min(MAX_RESPONSE_BYTES)), 0)
        } else {
            (0, 0)
        };
        Self {
            large_response,
            large_deposit,
            machine: total / 2,
            entry_cache: to_usize((total / 512).clamp(2 << 20, 64 << 20)),
            applying: to_usize((total / 32).min(64 << 20)),
            proposals: buffer_size("queue-size", config.queue_bytes, response_share / 2),
            clients: ClientLimits {
                request_bytes: buffer_size(
                    "request-memory",
                    limits.request_bytes as u64,
                    response_share / 2,
                ),
                answer_bytes,
                calls,
                ..limits
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use multiraft_engine::types::NodeId;

    use super::*;

    #[test]
    fn default_budgets_shrink_as_the_indexes_grow() {
        let config = Config::default();
        // `want` is the response budget in MiB, the request budget in MiB, and the number of calls.
        for (limit_mib, index_mib, want) in [
            (64, 0, (16, 16, 2048)),
            (384, 0, (101, 50, 12_288)),
            (1024, 0, (256, 157, 32_768)),
            (1024, 590, (118, 59, 32_768)),
            (2048, 256, (256, 256, 32_768)),
        ] {
            let limits =
                MemoryShares::with_indexes(&config, Some(limit_mib << 20), index_mib << 20).clients;
            let found = (
                limits.answer_bytes >> 20,
                limits.request_bytes >> 20,
                limits.calls,
            );
            assert_eq!(found, want, "{limit_mib} MiB");
        }
        assert_eq!(MemoryShares::of(&config, None).clients, config.limits);
    }

    #[test]
    fn a_lowered_budget_leaves_room_for_one_large_response() {
        for (limit_mib, index_mib, want_mib) in [(256, 96, 0), (512, 0, 172), (768, 0, 192)] {
            let config = Config::default();
            let all = MemoryShares::with_indexes(&config, Some(limit_mib << 20), index_mib << 20);
            assert_eq!(all.large_response >> 20, want_mib);
            let at_once = 2 * all.large_response + all.clients.answer_bytes - all.large_deposit;
            assert!(BASE_BYTES + at_once as u64 <= (limit_mib - index_mib) << 20);
        }
    }

    #[test]
    fn budgets_fit_the_memory_and_explicit_flags_override_them() {
        let mut config = Config::new(NodeId::new(1).expect("not zero"));
        let shares = |config: &Config, memory| {
            MemoryShares::of(
                &Config {
                    memory,
                    ..config.clone()
                },
                Some(1 << 30),
            )
        };
        for total in [256 << 20, 1 << 30, 2 << 30, 64 << 30] {
            let all = shares(&config, Some(total));
            let (requests, answers) = (all.clients.request_bytes, all.clients.answer_bytes);
            let buffers = all.entry_cache
                + all.applying
                + all.proposals
                + 2 * requests
                + answers * 5 / 4
                + all.large_response;
            assert!(all.machine + buffers as u64 <= total, "{all:?}");
        }
        assert_eq!(shares(&config, Some(4 << 30)).large_response, 508 << 20);
        config.limits.answer_bytes = 1 << 30;
        assert_eq!(shares(&config, Some(64 << 30)).large_response, 0);
        assert_eq!(
            shares(&config, Some(256 << 20)).clients.answer_bytes,
            1 << 30
        );
    }
}
