//! Lists the flags of etcd 3.4 to 3.7, grouped by how `multiraft etcd` handles them.
//!
//! The prefix `experimental-` of a flag is ignored.

use crate::cli::wrap::wrapped;

pub(super) const EXPERIMENTAL: &str = "experimental-";

/// The flags that are translated into a node's settings.
pub(super) const TRANSLATED: &str = "advertise-client-urls auth-token auth-token-ttl auto-compaction-mode \
    auto-compaction-retention auto-tls bcrypt-cost cert-file cipher-suites client-cert-allowed-cn client-cert-allowed-hostname \
    client-cert-auth client-crl-file config-file corrupt-check-time data-dir election-timeout enable-grpc-gateway force-new-cluster \
    heartbeat-interval import initial-advertise-peer-urls initial-cluster \
    initial-cluster-state initial-cluster-token key-file listen-client-http-urls listen-client-urls listen-metrics-urls \
    listen-peer-urls log-format log-level log-outputs max-concurrent-streams max-request-bytes max-txn-ops name peer-auto-tls \
    peer-cert-allowed-cn peer-cert-allowed-hostname peer-cert-file peer-client-cert-auth peer-client-cert-file \
    peer-client-key-file peer-crl-file peer-key-file \
    peer-skip-client-san-verification peer-trusted-ca-file quota-backend-bytes self-signed-cert-validity \
    snapshot-catchup-entries snapshot-count tls-max-version tls-min-version trusted-ca-file \
    warning-unary-request-duration watch-progress-notify-interval";

/// The flags that are accepted and have no effect.
const WITHOUT_EFFECT: &str = "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
    bootstrap-defrag-threshold-megabytes client-cert-file client-key-file compact-hash-check-enabled \
    compact-hash-check-time compaction-batch-limit compaction-sleep-interval cors debug discovery-cacert discovery-cert \
    discovery-dial-timeout discovery-fallback discovery-insecure-skip-tls-verify discovery-insecure-transport \
    discovery-keepalive-time discovery-keepalive-timeout discovery-key discovery-password discovery-proxy \
    discovery-request-timeout discovery-srv-name discovery-user distributed-tracing-address \
    distributed-tracing-instance-id distributed-tracing-sampling-rate distributed-tracing-service-name \
    downgrade-check-time enable-distributed-tracing enable-lease-checkpoint \
    enable-lease-checkpoint-persist enable-log-rotation enable-pprof enable-v2 feature-gates grpc-keepalive-interval \
    grpc-keepalive-min-time grpc-keepalive-timeout initial-corrupt-check initial-election-tick-advance \
    log-package-levels log-rotation-config-json logger max-learners max-snapshots max-wals memory-mlock \
    metrics pre-vote proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval \
    proxy-write-timeout raft-read-timeout raft-write-timeout socket-reuse-address socket-reuse-port \
    stop-grpc-service-on-defrag strict-reconfig-check txn-mode-write-with-shared-buffer unsafe-no-fsync v2-deprecation \
    wal-dir warning-apply-duration cluster-active-size cluster-remove-delay cluster-sync-interval config enable-v2v3 force \
    max-result-buffer max-retry-attempts next-cluster-version-compatible peer-election-timeout peer-heartbeat-interval \
    retry-interval snapshot v vv";

/// The flags of `multiraft serve` that `multiraft etcd` also accepts.
pub(super) const SERVE_FLAGS: &str = "answer-memory client-timeout entry-compression group-guaranteed-rate group-quota group-rate \
    max-calls max-streams memory memory-limit preallocated-segments queue-size request-memory scrub-interval segment-size \
    snapshot-byte-threshold snapshot-rate spare-segments";

/// The translated flags that take an integer.
pub(super) const NUMBERS: &str = "auth-token-ttl bcrypt-cost election-timeout heartbeat-interval max-concurrent-streams \
    max-request-bytes max-txn-ops quota-backend-bytes self-signed-cert-validity snapshot-catchup-entries snapshot-count";
/// The translated flags that take a duration.
pub(super) const DURATIONS: &str =
    "corrupt-check-time warning-unary-request-duration watch-progress-notify-interval";

/// The boolean flags, which take a value only after `=`.
const SWITCHES: &str = "auto-tls client-cert-auth compact-hash-check-enabled debug discovery-insecure-skip-tls-verify \
    discovery-insecure-transport enable-distributed-tracing enable-grpc-gateway enable-lease-checkpoint \
    enable-lease-checkpoint-persist enable-log-rotation enable-pprof enable-v2 force-new-cluster initial-corrupt-check \
    initial-election-tick-advance memory-mlock peer-auto-tls peer-client-cert-auth peer-skip-client-san-verification \
    pre-vote socket-reuse-address socket-reuse-port stop-grpc-service-on-defrag strict-reconfig-check \
    txn-mode-write-with-shared-buffer unsafe-no-fsync force next-cluster-version-compatible snapshot v vv";

const NO_DISCOVERY: &str = "list the members in --initial-cluster";

/// The unsupported flags: the name, the one value that is tolerated, and advice for the error message.
pub(super) const REFUSED: [(&str, &str, &str); 6] = [
    ("discovery", "", NO_DISCOVERY),
    ("discovery-endpoints", "", NO_DISCOVERY),
    ("discovery-srv", "", NO_DISCOVERY),
    ("discovery-token", "", NO_DISCOVERY),
    (
        "host-whitelist",
        "*",
        "leave it out; the gateway refuses the requests of web pages",
    ),
    (
        "proxy",
        "off",
        "use `etcd grpc-proxy` or `etcd gateway` of etcd itself",
    ),
];

/// Returns the current name of a flag or field, without the prefix `experimental-`.
pub(super) fn canonical(name: &str) -> &str {
    match name.strip_prefix(EXPERIMENTAL).unwrap_or(name) {
        "snapshot-catch-up-entries" => "snapshot-catchup-entries",
        "log-output" => "log-outputs",
        name => name,
    }
}

pub(super) fn is_serve_flag(name: &str) -> bool {
    is_listed(SERVE_FLAGS, name)
}

/// Whether one of the space-separated lists above contains the name.
pub(super) fn is_listed(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|known| known == name)
}

pub(super) fn is_switch(name: &str) -> bool {
    is_listed(SWITCHES, name)
}

/// Whether the flag is translated, shared with `serve` or refused, as opposed to being ignored.
pub(super) fn is_handled(name: &str) -> bool {
    is_listed(TRANSLATED, name)
        || is_serve_flag(name)
        || REFUSED.iter().any(|(known, ..)| *known == name)
}

pub(super) fn is_known(name: &str) -> bool {
    is_handled(name) || is_listed(WITHOUT_EFFECT, name)
}

/// Returns the text of `multiraft etcd --help`.
pub(super) fn help() -> String {
    let format_flags =
        |names: Vec<&str>| wrapped(&format!("  --{}", names.join(" --")), 80).join("\n");
    format!(
        "The node takes etcd's flags, its ETCD_* variables and its YAML file. It serves one group. The program does the same \
        under the name `etcd`.\n\n\
        --import FILE starts a new cluster of one member from a file of `etcdctl snapshot save`.\n\n\
        Translated:\n{}\n\nAs for serve:\n{}\n\nRefused:\n{}\n\nThe other flags of etcd have no effect. One warning names those that are given.\n\n\
        Example:\n  multiraft etcd --data-dir demo.etcd",
        format_flags(TRANSLATED.split_whitespace().collect()),
        format_flags(SERVE_FLAGS.split_whitespace().collect()),
        format_flags(REFUSED.iter().map(|(name, ..)| *name).collect()),
    )
}
