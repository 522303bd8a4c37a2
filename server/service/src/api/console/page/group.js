// One group on all its nodes.

import { backup, memberActions } from './actions.js';
import { CONSOLE, call } from './api.js';
import { BackupCard } from './backup.js';
import { deletion, findRecord, recordCards, zoneOf } from './directory.js';
import { card, fill, groupLink, h, isDirectory, number, remedies, size, soft, table, time } from './dom.js';
import { keyText } from './key-text.js';
import { nodeState } from './overview.js';
import { slowList } from './slow.js';

const ROLES = { MEMBER: 'voter', LEARNER: 'observer', PRE_CANDIDATE: 'candidate' };

/** The group as its best informed replica knows it, with all replicas and problems. Says so in `element` if there is none, with what is `known` of it. */
export async function findGroup(element, group, known) {
  try {
    const found = await call(`${CONSOLE}/Group`, { group });
    return { ...found.replicas[0].status, ...found };
  } catch (error) {
    if (![400, 404].includes(error.status)) throw error;
    fill(element, h('h1', known?.title ?? `Group ${group} was not found`), h('p', `The node says: ${error.message}.`),
      h('a', { href: '#/nodes' }, 'See whether its nodes are down'), known?.cards);
  }
}

export const groupTitle = ({ name, groupId }) => isDirectory(groupId) ? 'The directory' : name ? `Group ${name} (id ${groupId})` : `Group ${groupId}`;

export function groupView(main, name) {
  const element = main.appendChild(h('div.stack'));
  const points = new BackupCard();
  return async cluster => {
    const record = cluster.survey && await findRecord(name);
    if (record && !isDirectory(record.groupId) && cluster.nodes.some(node => node.backup)) {
      if (!points.element.isConnected) element.after(points.element);
      points.show(record.groupId, cluster.tenants);
    }
    const deleted = deletion(record);
    if (deleted) return fill(element, h('h1', groupTitle(record)), deleted);
    const cards = record && recordCards(cluster.survey, record);
    const group = await findGroup(element, name, record && { title: `${groupTitle(record)} does not answer`, cards });
    if (!group) return;
    group.isManaged = record?.isPinned === false;
    fill(element,
      h('div.row', h('h1', groupTitle(group)), !group.problems.length && h('span.toned.HEALTHY', 'is well'),
        !(record && isDirectory(group.groupId)) && [cluster.role === 'operator' && h('a', { href: `#/group/${group.groupId}/keys` }, 'Browse keys'), backup(cluster, group)]),
      h('div.columns', group.problems.map(problem => h(`section.problem.${problem.health}`, h('h2.toned', problem.title),
        h('p', h('b', 'Cause: '), problem.cause), problem.remedies.length > 0 && [h('h3', 'How to fix it'), remedies(problem)]))),
      cards, card('Members', members(cluster, group), transfers(group)),
      h('div.columns', card('Size', quota(group), logs(cluster, group)), card('Leaders', leaders(group))),
      h('div.columns', cluster.role === 'operator' && [card('Busiest watches', watches(group)), card('Leases with the most keys', leases(group))]),
      card('Slow requests', slowList(cluster.activity.slow.filter(slow => slow.groupId === group.groupId).slice(0, 5))));
  };
}

const nodeOf = (cluster, id) => cluster.nodes.find(node => node.nodeId === id);

function members(cluster, group) {
  const { survey } = cluster;
  const heads = ['Node', ...survey ? ['Zone'] : [], 'State', 'Role', 'Term', 'Commit index', 'Commit lag', 'Applied lag', 'Actions'];
  return table('Members', heads, group.members.map(member => {
    const own = group.replicas.find(replica => replica.nodeId === member.nodeId)?.status;
    const { role } = own ?? member;
    const figures = own && [own.term, own.commitIndex, group.commitIndex - own.commitIndex, own.commitIndex - own.appliedIndex];
    return [
      member.nodeId, ...survey ? [zoneOf(survey, member.nodeId)] : [], nodeState(nodeOf(cluster, member.nodeId)), ROLES[role] ?? `${role}`.toLowerCase(),
      ...figures?.map(figure => number(Math.max(0, figure))) ?? Array(4), memberActions(cluster, group, member, own),
    ];
  }));
}

function transfers({ replicas }) {
  return replicas.flatMap(from => from.transfers.map(({ nodeId, sentBytes, bytes }) =>
    h('label.row', `Snapshot from node ${from.nodeId} to node ${nodeId}`, h('progress', { value: sentBytes, max: bytes }), `${size(sentBytes)} of ${size(bytes)}`)));
}

function quota({ replicas }) {
  const { bytes, quota: max, revision } = replicas.reduce((one, other) => +other.bytes > +one.bytes ? other : one);
  return h('label.row', `Keys and history: ${size(bytes)} of ${+max ? size(max) : 'any size'}`,
    +max > 0 && h('meter', { value: bytes, max, high: 0.8 * max }), +revision > 0 && soft(`revision ${revision}`));
}

function logs(cluster, { replicas, groupId }) {
  return table('Logs', ['Node', 'Log entries', 'Log size', 'Pins the node’s oldest log file'], replicas.map(({ nodeId, status }) => {
    const pin = nodeOf(cluster, nodeId)?.log?.pinnedBy;
    return [nodeId, number(status.lastIndex - status.firstIndex + 1), size(status.logBytes), pin === groupId ? 'this group' : pin ? groupLink(pin) : 'no group'];
  }));
}

function leaders({ replicas }) {
  const longest = replicas.reduce((one, other) => other.leaders.length > one.leaders.length ? other : one);
  return table('Leaders', ['Since', 'Term', `Leader, as node ${longest.nodeId} saw it`],
    longest.leaders.map(({ sinceMillis, term, nodeId }) => [time(+sinceMillis), term, nodeId ? `node ${nodeId}` : 'none']));
}

function watches({ replicas }) {
  const all = replicas.flatMap(({ nodeId, watches }) => watches.map(watch => ({ nodeId, ...watch }))).sort((a, b) => b.events - a.events);
  return table('Watches', ['Key', 'At node', 'Events'],
    all.map(watch => [h('code', keyText(watch.key), watch.isRange && '…'), watch.nodeId, number(watch.events)]));
}

function leases({ replicas }) {
  return table('Leases', ['Lease', 'Granted for', 'Keys'],
    replicas[0].leases.map(lease => [h('code', BigInt(lease.id).toString(16)), `${lease.ttl} s`, number(lease.keys)]));
}
