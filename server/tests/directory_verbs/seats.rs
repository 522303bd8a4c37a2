//! Seats with equal arguments found one cluster on an order, and report ready only when they can be counted on.

use std::path::Path;
use std::process::Stdio;

use multiraft_tests_harness::Running;

use super::Shell;
use crate::support::Process;
use crate::support::cli::until;
use crate::support::lines::Lines;
use crate::support::pages::{page, until_page};

/// Seats with one pair of certificates, which have not started, and an operator's shell at the first.
pub(super) fn blank_seats(dir: &Path, count: u32) -> (Vec<Process>, Shell<'_>) {
    let mut seats: Vec<_> = (1..=count)
        .map(|seat| Process::new(seat, dir.join(seat.to_string()), Vec::new()))
        .collect();
    let mut shell = Shell::at(dir, &seats[0]);
    shell.done("certs init");
    shell.says("certs node --seat 1-1000", 0, "serve --seat 1 --join");
    shell.done("certs client --name multiraft-operator");
    let file = |name: &str| dir.join("certs").join(name).display().to_string();
    let mut flags: Vec<_> = seats
        .iter()
        .map(|seat| format!("--join=127.0.0.1:{}", seat.raft_port))
        .collect();
    flags.extend(["--wait-for-cluster", "--client=*"].map(str::to_owned));
    for (side, own) in [("", "seat-1-1000"), ("peer-", "seat-1-1000-peer")] {
        flags.push(format!("--{side}cert-file={}.pem", file(own)));
        flags.push(format!("--{side}key-file={}.key", file(own)));
        flags.push(format!("--{side}trusted-ca-file={}ca.pem", file(side)));
    }
    for seat in &mut seats {
        seat.arguments.clone_from(&flags);
    }
    shell.variables.extend([
        ("MULTIRAFT_CACERT", file("ca.pem")),
        ("MULTIRAFT_CERT", file("client-multiraft-operator.pem")),
        ("MULTIRAFT_KEY", file("client-multiraft-operator.key")),
    ]);
    (seats, shell)
}

pub(super) async fn start_waiting(seat: &mut Process) {
    seat.start();
    until_page(seat, "/readyz", "NOT_ENROLLED").await;
}

pub(super) async fn all_ready(seats: &[Process]) {
    for seat in seats {
        until_page(seat, "/readyz", "200 OK").await;
    }
}

#[tokio::test]
async fn a_wiped_founder_founds_nothing_and_is_not_ready_until_it_has_healed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut seats, shell) = blank_seats(dir.path(), 3);
    let init = |seat: u32| format!("cluster init --waiting-seat --data-dir {seat}");
    let brief_init = format!("{} --timeout 1s", init(1));
    shell.says(&brief_init, 1, "no seat waits in 1");
    for seat in &mut seats {
        start_waiting(seat).await;
        assert!(page(seat, "/healthz").contains("200 OK"));
    }
    assert_eq!(seats[2].stop(), Some(0));
    start_waiting(&mut seats[2]).await;

    let founders = std::thread::scope(|scope| {
        let shell = &shell;
        let orders = [1, 2, 3].map(|seat| scope.spawn(move || shell.json(&init(seat))));
        orders.map(|order| u32::from(order.join().unwrap()["wasDone"] != true))
    });
    assert_eq!(founders.iter().sum::<u32>(), 1);
    assert_eq!(shell.json("node list")["directory"]["nodes"][2], 3);
    all_ready(&seats).await;
    shell.says(&init(1), 0, "enrolled already");
    shell.done("group create orders");
    shell.done("kv put --group orders key value");

    // The others are down, and so cannot say that they have a directory.
    for seat in &mut seats {
        assert_eq!(seat.stop(), Some(0));
    }
    std::fs::remove_dir_all(&seats[0].data_dir).unwrap();
    start_waiting(&mut seats[0]).await;
    until("the order is refused", || {
        let (code, _, error) = shell.run(&brief_init);
        assert_eq!(code, Some(1));
        (error.contains("a cluster may exist"), error)
    })
    .await;
    seats[1..].iter_mut().for_each(Process::start);
    shell.says(&init(1), 0, "enrolled already");
    until_page(&seats[0], "/readyz", "`multiraft node retire 1`").await;
    shell.done("node retire 1");
    all_ready(&seats).await;
    assert_eq!(
        shell.group("orders")["nodes"],
        serde_json::json!([2, 3, 10001])
    );
    assert_eq!(shell.done("kv get --group orders key"), "value");
}

#[tokio::test]
async fn a_survivor_outside_the_join_list_prevents_a_second_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (mut seats, mut shell) = blank_seats(dir.path(), 2);
    let other = format!("=127.0.0.1:{}", seats[1].raft_port);
    for seat in &mut seats {
        seat.arguments[1] = format!("--join-any{other}");
        start_waiting(seat).await;
    }
    let init = "cluster init --waiting-seat --data-dir 1";
    shell.done(init);
    all_ready(&seats).await;
    seats[0].kill();
    std::fs::remove_dir_all(&seats[0].data_dir).unwrap();
    start_waiting(&mut seats[0]).await;
    until("the order is refused", || {
        let (code, _, error) = shell.run(&format!("{init} --timeout 1s"));
        assert_eq!(code, Some(1));
        (error.contains("a cluster may exist"), error)
    })
    .await;

    shell.variables.push((
        "MULTIRAFT_ENDPOINT",
        format!("127.0.0.1:{}", seats[1].api_port),
    ));
    until("the directory is recovered", || {
        let (_, plan, _) = shell.run("cluster recover --lost 1");
        let code = plan.split_whitespace().last().unwrap_or("none");
        let (status, _, error) = shell.run(&format!("cluster recover --lost 1 --confirm {code}"));
        (status == Some(0), plan + &error)
    })
    .await;
    all_ready(&seats).await;
    assert!(shell.done("node list").contains("10001"));
}

#[tokio::test]
async fn the_order_names_the_seat_that_it_waits_for() {
    let dir = tempfile::tempdir().unwrap();
    let (mut seats, shell) = blank_seats(dir.path(), 2);
    start_waiting(&mut seats[0]).await;
    let mut init = shell.command("cluster init --waiting-seat --data-dir 1 --timeout 1h");
    let mut init = Running::spawn(init.stdout(Stdio::null()).stderr(Stdio::piped()));
    let mut lines = Lines::of(init.0.stderr.take().unwrap());
    let awaited = format!("waits at 127.0.0.1:{}", seats[1].raft_port);
    assert!(lines.any(|line| line.contains(&awaited)));
    seats[1].start();
    assert!(init.ended().unwrap().success());
    assert!(!lines.any(|line| line.contains(&awaited)));
}
