//! Small changes to a prefix, mostly near its end, where it has reached something new.

use rand::RngExt;

use super::dice::{below, pick};
use super::schedule::Schedule;
use crate::judge::{Node, Nodes};
use crate::model::{Act, Address, Fate, Flag, Job, Remains, Step};

/// Cuts the prefix short, removes, moves, repeats or inserts a step, holds up a node's work, or changes an option.
pub fn mutate(prefix: &mut Schedule, rng: &mut impl RngExt) {
    let steps = &mut prefix.steps;
    let Some(&last) = steps.last() else {
        return;
    };
    let reach = pick(rng, &[1, 1, 1, 2, 6, 20, steps.len()]).min(steps.len());
    let at = steps.len() - 1 - below(rng, reach);
    let other = 1 + below(rng, prefix.setup.nodes);
    let node = match last {
        Step::Message(_, Address { from, to, .. }) => pick(rng, &[to, to, to, from, from, other]),
        Step::At(node, _) => pick(rng, &[node, node, node, other]),
        Step::Tick(..) => other,
    };
    match below(rng, 27) {
        0 => steps.truncate(at),
        1 => drop(steps.remove(at)),
        2 => steps[at..].rotate_left(1),
        3 => steps[at..].rotate_right(1),
        4..=6 => deliver_again(steps, node, rng),
        7 => {
            let (fetch, task) = (Act::End(Job::Fetch, 0), Act::End(Job::Task, 0));
            let work = Step::At(node, pick(rng, &[Act::Write, Act::Apply, fetch, task]));
            let from = below(rng, steps.len());
            steps
                .extract_if(from.., |step| *step == work)
                .for_each(drop);
        }
        8 => match pick(rng, &Flag::NAMES) {
            (Flag::CommitByCounting, _) => {} // it is a bug, and no option
            (flag, _) if prefix.setup.is_storage_node() && !flag.varies_among_storage_nodes() => {}
            (flag, _) => prefix.setup = prefix.setup.toggled(flag),
        },
        9 | 10 => steps.extend(ask_for_vote(node, other)),
        11 | 12 => deliver_first_again(steps, node, rng),
        13 => delay_results(steps, node, rng),
        14 => steps.extend(hand_over(other, node)),
        15 => steps.push(Step::At(node, Act::Timeout)),
        16 | 17 => deliver_last_again(steps, node, rng),
        _ => {
            let at = at + below(rng, 2);
            steps.splice(at..at, disturbance(node, other, prefix.setup.nodes, rng));
        }
    }
}

/// A few steps that happen to one of the `nodes`.
fn disturbance(node: Node, other: Node, nodes: usize, rng: &mut impl RngExt) -> Vec<Step> {
    let at = |act| Step::At(node, act);
    let forget_leader = at(pick(rng, &[Act::Restart, Act::Timeout]));
    let acts = [
        Act::Crash,
        Act::Timeout,
        Act::Stall,
        Act::Propose,
        Act::Read,
        Act::Compact(0),
        Act::PeerDown(other),
        Act::Transfer(other),
        Act::LoseState,
        Act::LoseLog(Remains::First),
        Act::Wipe,
        Act::Interrupt,
        Act::DamageState,
        Act::Discard,
        Act::Forget,
        Act::Stop,
        Act::Shorten(0),
    ];
    match below(rng, 26) {
        0..=3 => vec![at(Act::Restart)],
        4 | 5 => vec![at(Act::Restart), at(Act::Timeout)],
        6 | 7 => vec![forget_leader, at(Act::Recover)],
        8 => vec![Step::At(other, Act::Crash), forget_leader, at(Act::Recover)],
        9 => vec![Step::Tick(Nodes::of(node), 1)],
        10 => vec![
            Step::At(other, Act::Crash),
            forget_leader,
            at(Act::Recover),
            at(Act::Write),
            at(Act::Transfer(1 + below(rng, nodes))),
        ],
        11 => vec![at(Act::End(
            pick(rng, &[Job::Task, Job::Task, Job::Fetch]),
            below(rng, 2),
        ))],
        12 => vec![at(Act::Begin(
            pick(rng, &[Job::Task, Job::Fetch]),
            below(rng, 2),
        ))],
        _ => vec![at(pick(rng, &acts))],
    }
}

fn deliver(from: Node, to: Node, name: &'static str) -> Step {
    Step::Message(Fate::Deliver, Address::oldest(from, to, name))
}

/// A leader hands over, and its call reaches the node before any other message does.
fn hand_over(leader: Node, node: Node) -> [Step; 2] {
    [
        Step::At(leader, Act::Transfer(node)),
        deliver(leader, node, "TimeoutNow"),
    ]
}

/// A peer campaigns, and its request reaches the node before any other message does.
fn ask_for_vote(node: Node, candidate: Node) -> [Step; 6] {
    [
        Step::At(candidate, Act::Timeout),
        deliver(candidate, node, "PreVote"),
        deliver(node, candidate, "PreVoteResponse"),
        Step::At(candidate, Act::Write),
        deliver(candidate, node, "RequestVote"),
        Step::At(node, Act::Write),
    ]
}

/// From some step on, the node's jobs run as before, and its shard gets no result.
fn delay_results(steps: &mut [Step], node: Node, rng: &mut impl RngExt) {
    let from = below(rng, steps.len());
    for step in &mut steps[from..] {
        if let Step::At(at, Act::End(job, skip)) = *step
            && at == node
        {
            *step = Step::At(node, Act::Begin(job, skip));
        }
    }
}

/// The steps that deliver a message to this node for the first time.
fn deliveries(steps: &[Step], node: Node) -> Vec<(usize, Address)> {
    let delivery = |(at, step): (usize, &Step)| match *step {
        Step::Message(Fate::Deliver | Fate::Repeat, address) => Some((at, address)),
        Step::Message(..) | Step::Tick(..) | Step::At(..) => None,
    };
    let all = steps.iter().enumerate().filter_map(delivery);
    all.filter(|(_, it)| it.to == node && !it.is_late).collect()
}

/// The message of this delivery leaves a copy, which arrives at the end.
fn repeat(steps: &mut Vec<Step>, (at, address): (usize, Address)) {
    steps[at] = Step::Message(Fate::Repeat, address);
    steps.push(Step::Message(Fate::Deliver, address.copy()));
}

/// Earlier messages to this node arrive again at the end. They have one name, and a rare name is as likely as a common one.
fn deliver_again(steps: &mut Vec<Step>, node: Node, rng: &mut impl RngExt) {
    let mut places = deliveries(steps, node);
    let mut names: Vec<_> = places.iter().map(|(_, it)| it.name).collect();
    names.sort_unstable();
    names.dedup();
    let Some(&name) = names.get(below(rng, names.len())) else {
        return;
    };
    places.retain(|(_, it)| it.name == name);
    let first = below(rng, places.len());
    for place in places.into_iter().skip(first).take(1 + below(rng, 3)) {
        repeat(steps, place);
    }
}

/// One of the node's last messages arrives again, perhaps after a restart.
fn deliver_last_again(steps: &mut Vec<Step>, node: Node, rng: &mut impl RngExt) {
    let places = deliveries(steps, node);
    if let Some(&place) = places.iter().nth_back(pick(rng, &[0, 0, 1, 2])) {
        steps.extend([Step::At(node, Act::Restart)].repeat(below(rng, 2)));
        repeat(steps, place);
    }
}

/// The node's first messages arrive again at the end. A new replica on that node takes them for its own.
fn deliver_first_again(steps: &mut Vec<Step>, node: Node, rng: &mut impl RngExt) {
    let places = deliveries(steps, node);
    for place in places.into_iter().take(2 + below(rng, 20)) {
        repeat(steps, place);
    }
}
