// What an operator does. Each action first says what will happen, and shows the command that does the same.

import { ADMIN, CONSOLE, call, elsewhere, post } from './api.js';
import { command, counted, fill, h, size } from './dom.js';

const WORK = { seconds: 75 };

const address = (cluster, id) => cluster.nodes.find(node => node.nodeId === id)?.apiAddress;
const upkeep = (nodeId, action) => async () => (await call(`${CONSOLE}/Upkeep`, { nodeId, ...action }, WORK)).outcome;

/** Data and members are in the hands of a group's own nodes: a link to one, unless this node is one. */
export function referral(cluster, { replicas }) {
  const withData = replicas.filter(replica => replica.status.role !== 'WITNESS').map(replica => replica.nodeId);
  const node = cluster.nodes.find(node => node.nodeId === withData[0]);
  return node && !withData.includes(cluster.nodeId) && h('a.button', { href: elsewhere(node) }, `Go on at node ${node.nodeId}, which has this group`);
}

function action({ label, title, effect, verb, endpoint, run, instead, isFinal }) {
  const dialog = document.querySelector('dialog');
  const open = () => {
    const outcome = h('p', { role: 'status' });
    const close = h('button', { autofocus: '', onclick: () => dialog.close() }, 'Cancel');
    const onclick = async ({ target }) => {
      target.disabled = true;
      fill(outcome, 'Working…');
      fill(close, 'Close');
      close.focus();
      try {
        fill(outcome, h('span.toned.HEALTHY', 'Done. '), await run());
        target.remove();
      } catch (error) {
        fill(outcome, h('span.toned.NO_LEADER', 'Not confirmed: '), error.message);
        target.disabled = false;
      }
    };
    dialog.replaceChildren(h('div.stack', h('h2', { id: 'dialog-title' }, `${title}?`), h('p', effect),
      h('div', h('p.soft', 'The same on the command line:'), command(`multiraft ${verb} --endpoint ${endpoint}`)),
      outcome, h('div.row', close, instead || h(isFinal ? 'button.primary.NO_LEADER' : 'button.primary', { onclick }, title))));
    dialog.showModal();
  };
  return h(isFinal ? 'button.toned.NO_LEADER' : 'button', { onclick: open, title }, `${label}…`);
}

export function drain(cluster, { nodeId, leads, apiAddress }) {
  return cluster.role !== 'reader' && action({
    label: 'Drain', title: `Drain node ${nodeId}`, verb: 'node drain', endpoint: apiAddress, run: upkeep(nodeId, { drain: {} }),
    effect: `The node hands the ${counted(leads, 'group')} that it leads to other voters. Their writes wait for a moment. It keeps its data and its votes.`,
  });
}

export function backup(cluster, group) {
  const { groupId, name, replicas: [best] } = group;
  const file = `${/^[a-z][\w-]*$/.test(name) ? name : `group-${groupId}`}.db`;
  const run = async () => {
    const blob = await (await post(`${ADMIN}/Export`, { groupId }, { seconds: 3600 })).blob();
    const href = URL.createObjectURL(blob);
    h('a', { href, download: file }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60e3);
    return `${file} has ${size(blob.size)}.`;
  };
  return cluster.role === 'operator' && isLed(group) && action({
    label: 'Back up', title: `Back up group ${groupId}`, verb: `group export ${groupId} ${file}`, endpoint: address(cluster, best.nodeId),
    run, instead: referral(cluster, group),
    effect: `The browser saves all keys with their history, about ${size(best.bytes)}, as a snapshot that etcd reads too. The group goes on serving.`,
  });
}

const isLed = group => !group.problems.some(problem => problem.health === 'NO_LEADER');

/** What the voters can bear after a change. */
function quorum(group, voters) {
  const needed = Math.floor(voters.length / 2) + 1;
  const up = voters.filter(voter => group.replicas.some(replica => replica.nodeId === voter.nodeId)).length;
  const margin = up > needed ? `It can lose ${up - needed} more.` : up === needed ? 'The loss of one more stops it.' : 'It will take no writes.';
  return `The group then needs ${needed} of ${counted(voters.length, 'voter')}, with ${up} up. ${margin}`;
}

/** `own` is the member's status, if its node answers. */
export function memberActions(cluster, group, member, own) {
  if (cluster.role === 'reader') return null;
  const [{ groupId }, { nodeId }] = [group, member];
  const others = group.members.filter(other => other !== member && other.role !== 'OBSERVER');
  // A change by hand would pin a group that the planner manages.
  const mayChange = cluster.role === 'operator' && isLed(group) && !group.isManaged;
  const change = (verb, method) => ({
    verb: `group ${verb} ${groupId} --node ${nodeId}`, endpoint: address(cluster, group.replicas[0].nodeId), instead: referral(cluster, group),
    run: async () => `The members are the nodes ${(await call(`${ADMIN}/${method}`, { groupId, nodeId }, WORK)).members.map(left => left.nodeId).join(', ')}.`,
  });
  const endpoint = address(cluster, nodeId);
  return [
    isLed(group) && own?.role === 'FOLLOWER' && {
      label: 'Make leader', title: `Make node ${nodeId} the leader`, verb: `group transfer ${groupId} --to ${nodeId}`, endpoint,
      run: upkeep(nodeId, { transfer: { groupId, nodeId } }), instead: referral(cluster, group),
      effect: `Node ${group.leaderId} hands the group over. Its writes wait for a moment, and none is lost.`,
    },
    own && !['WITNESS', 'JOINING'].includes(own.role) && {
      label: 'Snapshot', title: `Make a snapshot on node ${nodeId}`, verb: `group snapshot ${groupId}`, endpoint,
      run: upkeep(nodeId, { snapshot: { groupId } }), instead: referral(cluster, group),
      effect: 'The node writes the group’s state to a file in its data directory, and shortens the group’s log. This is no backup.',
    },
    mayChange && own?.role === 'LEARNER' && {
      label: 'Promote', title: `Promote node ${nodeId}`, ...change('promote', 'PromoteMember'),
      effect: `The observer gets a vote once it has caught up. ${quorum(group, [...others, member])}`,
    },
    mayChange && others.length > 0 && {
      isFinal: true, label: 'Remove', title: `Remove node ${nodeId} from group ${groupId}`, ...change('remove', 'RemoveMember'),
      effect: `The node deletes its copy of the group’s data. ${quorum(group, others)}`,
    },
  ].filter(Boolean).map(action);
}
