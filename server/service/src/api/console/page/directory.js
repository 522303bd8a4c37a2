// Shows the state of the directory, which holds the cluster's metadata: zones, the planner's replica moves, and a group's record.
// A survey is the directory's report of the cluster's status. A node's `wish` is the state that the operator has requested for it.
// `h` creates an element, and `soft` creates dimmed text.

import { DIRECTORY, call } from './api.js';
import { card, counted, groupLink, h, number, size, soft, table, time } from './dom.js';

/**
 * The parts of `multiraft.cluster.v1` that the page shows.
 * @typedef {{ from: number, to: number, reason: string, isUndone: boolean }} Move
 * @typedef {{ groupId: number, name: string, move: Move, percent: number, waitsFor: string, bytes: string }} MoveState
 * @typedef {{ groupId: number, name: string, move: Move, obstacle: string }} Blocked
 * @typedef {{ nodeId: number, zone: string, wish: string, maintenanceEndMillis: string }} NodeRecord
 * @typedef {{ record: NodeRecord, health: string, silenceMillis: string }} NodeState
 * @typedef {{ quotaBytes?: string, rate?: number, retentionMillis?: string, retentionRevisions?: string, port?: number }} Policy
 * @typedef {{ groupId: number, name: string, state: string, voters: number, nodes: number[], destination: number[], isPinned: boolean,
 *   labels: Record<string, string>, policy?: Policy, purgeAtMillis: string }} GroupRecord
 * @typedef {{ cluster: { isPaused: boolean, deadAfterMillis: string }, leader: number, directory?: GroupRecord, nodes: NodeState[],
 *   moves: MoveState[], blocked: Blocked[], moveCount: number, blockedCount: number, guardedCells: number[] }} Survey
 */

const MAX_ROWS = 20;
/** The CSS class that colours each unhealthy node state. @type {Record<string, string>} */
const TONES = { SILENT: 'LAGGING', DEAD: 'NO_LEADER' };
/** @type {[string, number][]} */
const UNITS = [['d', 86400e3], ['h', 3600e3], ['min', 60e3]];

/**
 * The directory's state. A node that is not enrolled refuses the call, and the page then shows the overview alone.
 * @returns {Promise<Survey | undefined>}
 */
export const findSurvey = () => call(`${DIRECTORY}/Survey`, {}).catch(() => undefined);

/**
 * @param {string} group A name or an id.
 * @returns {Promise<GroupRecord | undefined>}
 */
export const findRecord = group => call(`${DIRECTORY}/ListGroups`, { groups: [group] }).then(({ groups }) => groups[0], () => undefined);

/** @param {string} millis */
function duration(millis) {
  const [unit, length] = UNITS.find(([, length]) => +millis >= length) ?? ['s', 1000];
  return `${number(+millis / length)} ${unit}`;
}

/** @param {number} id */
const nodeName = id => id ? `node ${id}` : null;

/** @param {NodeState} node */
const isRetired = node => node.record.wish === 'RETIRED';

/**
 * A node's zone, for a table of nodes or members.
 * @param {Survey} survey
 * @param {number} id
 */
export const zoneOf = (survey, id) => survey.nodes.find(node => node.record.nodeId === id)?.record.zone || null;

/**
 * The directory's leader and the planner's state.
 * @param {Survey} survey
 */
export function directoryLine({ cluster, leader, directory, guardedCells, nodes }) {
  const retired = nodes.filter(isRetired).map(node => node.record.nodeId);
  const [tone, planner] = !leader ? ['NO_LEADER', 'stopped'] : guardedCells.length ? ['NO_LEADER', 'stopped by a mass failure']
    : cluster.isPaused ? ['DEGRADED', 'paused'] : ['HEALTHY', 'running'];
  return h('div.row',
    h('span', h('a', { href: `#/group/${directory?.groupId}` }, 'Directory'), ': ',
      leader ? h('span.toned.HEALTHY', `led by node ${leader}`) : h('span.toned.NO_LEADER', 'no leader')),
    h('span', 'Planner: ', h(`span.toned.${tone}`, planner)),
    soft(`Failure timeout: ${duration(cluster.deadAfterMillis)}`),
    retired.length > 0 && soft(`Retired nodes: ${retired.join(', ')}`));
}

/**
 * The directory's view of a node, if it adds information to the node's own report.
 * @param {Survey} survey
 * @param {number} id
 */
export function nodeNotes(survey, id) {
  const node = survey.nodes.find(node => node.record.nodeId === id);
  if (!node) return soft(', not enrolled');
  const { record, health, silenceMillis } = node;
  return [
    health in TONES && [', ', h(`span.toned.${TONES[health]}`, health.toLowerCase()), soft(` ${duration(silenceMillis)}`)],
    record.wish !== 'ACTIVE' && [', ', h('span.toned.DEGRADED', record.wish.toLowerCase())],
    record.wish === 'MAINTENANCE' && soft(` until ${time(+record.maintenanceEndMillis)}`),
  ];
}

/** @param {MoveState[]} moves */
function moveTable(moves) {
  return table('Moves', ['Group', 'From', 'To', 'Reason', 'Size', 'Progress', 'Waits for'],
    moves.map(({ groupId, name, move, percent, waitsFor, bytes }) => [
      groupLink(groupId, name), nodeName(move.from), nodeName(move.to), move.reason.toLowerCase() + (move.isUndone ? ', being undone' : ''), size(bytes),
      [h('progress', { value: percent, max: 100, 'aria-label': `Move of group ${groupId}` }), ` ${percent} %`], waitsFor ? h('span.prose', waitsFor) : null,
    ]));
}

/** @param {Blocked[]} blocked */
function blockedTable(blocked) {
  return table('Blocked groups', ['Group', 'From', 'Reason', 'Obstacle'], blocked.map(({ groupId, name, move, obstacle }) => [
    groupLink(groupId, name), nodeName(move.from), move.reason.toLowerCase(),
    h('span.prose', obstacle.split('`').map((part, at) => at % 2 ? h('code', part) : part)),
  ]));
}

/**
 * The moves under way and the blocked groups, if there are any.
 * @param {Survey} survey
 */
export function plannerCards({ moves, moveCount, blocked, blockedCount }) {
  /** @param {number} count */
  const rest = count => count > MAX_ROWS && soft(`${number(count - MAX_ROWS)} more are not shown. `, h('code', 'multiraft cluster plan'), ' lists them.');
  return [
    moveCount > 0 && card(`${counted(moveCount, 'move')} under way`, moveTable(moves.slice(0, MAX_ROWS)), rest(moveCount)),
    blockedCount > 0 && card(counted(blockedCount, 'blocked group'), blockedTable(blocked.slice(0, MAX_ROWS)), rest(blockedCount)),
  ];
}

/**
 * A setting of a policy. One that is not set follows the flags of `serve`.
 * @template T
 * @param {T | undefined} value
 * @param {(value: T) => string} show
 */
const setting = (value, show) => value === undefined ? soft('the node’s default') : Number(value) ? show(value) : 'no limit';

/**
 * A group's placement and policy, with its replica move or the obstacle to that move.
 * @param {Survey} survey
 * @param {GroupRecord} record
 */
export function recordCards(survey, { groupId, voters, nodes, destination, isPinned, labels, policy }) {
  const { quotaBytes, rate, retentionMillis, retentionRevisions, port } = policy ?? {};
  const moves = survey.moves.filter(move => move.groupId === groupId);
  const blocked = survey.blocked.filter(group => group.groupId === groupId);
  return [
    card('Placement and policy', table('Policy', ['Placement', 'Voters', 'Quota', 'Rate', 'History', 'Port', 'Labels'], [[
      isPinned ? h('span.toned.DEGRADED', 'pinned') : 'managed',
      `${voters} wanted, on nodes ${nodes.join(', ')}${destination.length ? `; requested: ${destination.join(', ')}` : ''}`,
      setting(quotaBytes, size), setting(rate, units => `${number(units)} units/s`),
      retentionRevisions ? setting(retentionRevisions, count => counted(count, 'revision')) : setting(retentionMillis, duration),
      port || null, Object.entries(labels).map(label => label.join('=')).sort().join(', ') || null,
    ]]), isPinned && soft('The planner does not move or heal a pinned group. ', h('code', `multiraft group manage ${groupId}`), ' hands it over.')),
    moves.length > 0 && card('Move', moveTable(moves)),
    blocked.length > 0 && card('Blocked', blockedTable(blocked)),
  ];
}

/**
 * Describes the state of a deleted group. Returns nothing for any other group.
 * @param {GroupRecord | undefined} record
 */
export function deletion(record) {
  if (record?.state === 'PURGED') return h('p', 'It is deleted, and its data is gone.');
  return record?.state === 'DELETED' && h('p', `It is deleted. Its data is kept until ${new Date(+record.purgeAtMillis).toLocaleString('en-GB')}, and `,
    h('code', `multiraft group undelete ${record.groupId}`), ' brings it back.');
}
