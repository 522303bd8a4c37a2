//! Small changes to a prefix, mostly near its end, where it has reached something new.

use rand::Rng;

use super::dice::{below, pick};
use super::schedule::Schedule;
use crate::judge::{Node, Nodes};
use crate::model::{Act, Address, Fate, Flag, Remains, Step};

/// Cuts the prefix short, removes, moves, repeats or inserts a step, holds up a node's work, or changes an option.
pub fn mutate(prefix: &mut Schedule, rng: &mut impl Rng) {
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
    match below(rng, 20) {
        0 => steps.truncate(at),
        1 => drop(steps.remove(at)),
        2 => steps[at..].rotate_left(1),
        3 => steps[at..].rotate_right(1),
        4..=6 => deliver_again(steps, node, rng),
        7 => {
            let work = Step::At(node, pick(rng, &[Act::Write, Act::Apply, Act::Fetch]));
            let from = below(rng, steps.len());
            steps
                .extract_if(from.., |step| *step == work)
                .for_each(drop);
        }
        8 => match pick(rng, &Flag::NAMES) {
            (Flag::CommitByCounting, _) => {} // it is a bug, and no option
            (flag, _) => prefix.setup = prefix.setup.toggled(flag),
        },
        9 | 10 => steps.extend(ask_for_vote(node, other)),
        _ => {
            let at = at + below(rng, 2);
            steps.splice(at..at, disturbance(node, other, prefix.setup.nodes, rng));
        }
    }
}

/// A few steps that happen to one of the `nodes`.
fn disturbance(node: Node, other: Node, nodes: usize, rng: &mut impl Rng) -> Vec<Step> {
    let at = |act| Step::At(node, act);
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
    ];
    match below(rng, 20) {
        0..=3 => vec![at(Act::Restart)],
        4 | 5 => vec![at(Act::Restart), at(Act::Timeout)],
        6 | 7 => vec![at(Act::Recover)],
        8 => vec![Step::At(other, Act::Crash), at(Act::Recover)],
        9 => vec![Step::Tick(Nodes::of(node), 1)],
        10 => vec![
            Step::At(other, Act::Crash),
            at(Act::Recover),
            at(Act::Write),
            at(Act::Transfer(1 + below(rng, nodes))),
        ],
        _ => vec![at(pick(rng, &acts))],
    }
}

/// A peer campaigns, and its request reaches the node before any other message does.
fn ask_for_vote(node: Node, candidate: Node) -> [Step; 6] {
    let deliver = |from, to, name| {
        let address = Address {
            from,
            to,
            name,
            is_late: false,
            skip: 0,
        };
        Step::Message(Fate::Deliver, address)
    };
    [
        Step::At(candidate, Act::Timeout),
        deliver(candidate, node, "PreVote"),
        deliver(node, candidate, "PreVoteResponse"),
        Step::At(candidate, Act::Write),
        deliver(candidate, node, "RequestVote"),
        Step::At(node, Act::Write),
    ]
}

/// Earlier messages to this node arrive again at the end. They have one name, and a rare name is as likely as a common one.
fn deliver_again(steps: &mut Vec<Step>, node: Node, rng: &mut impl Rng) {
    let address = |step: &Step| match *step {
        Step::Message(Fate::Deliver | Fate::Repeat, address) if !address.is_late => Some(address),
        Step::Message(..) | Step::Tick(..) | Step::At(..) => None,
    };
    let mut names: Vec<_> = steps
        .iter()
        .filter_map(address)
        .filter(|it| it.to == node)
        .map(|it| it.name)
        .collect();
    names.sort_unstable();
    names.dedup();
    let Some(&name) = names.get(below(rng, names.len())) else {
        return;
    };
    let places = (0..steps.len()).filter_map(|at| {
        Some((
            at,
            address(&steps[at]).filter(|it| (it.name, it.to) == (name, node))?,
        ))
    });
    let places: Vec<_> = places.collect();
    for &(at, address) in places
        .iter()
        .skip(below(rng, places.len()))
        .take(1 + below(rng, 3))
    {
        steps[at] = Step::Message(Fate::Repeat, address);
        steps.push(Step::Message(
            Fate::Deliver,
            Address {
                is_late: true,
                skip: 0,
                ..address
            },
        ));
    }
}
