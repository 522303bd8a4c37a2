// The first screen.

import { drain } from './actions.js';
import { directoryLine, nodeNotes, plannerCards, zoneOf } from './directory.js';
import { counted, fill, groupLink, groupName, h, number, remedies, size, soft, table, time } from './dom.js';
import { FULL, GroupMap, NO_LEADER, unpack } from './map.js';
import { TenantTable } from './tenants.js';

const CONDITIONS = { SERVING: ['HEALTHY', 'up'], DISK_FULL: ['QUOTA', 'disk full'], FAILED: ['DAMAGED', 'failed'], STUCK: ['DAMAGED', 'stuck'] };
const SAMPLE_SECONDS = 2;
const FEWEST_SAMPLES = 15;

export function clusterView(main) {
  const verdict = h('div', { role: 'status' }, h('h1', 'Asking the nodes…'));
  const [problems, tiles, tenants] = [h('div.columns'), h('div.columns.tiles'), new TenantTable()];
  const [nodes, events, map] = [h('section', { id: 'nodes' }), h('section', { id: 'events' }), new GroupMap()];
  const filter = {};
  const placement = h('div.stack', { id: 'zones' });
  main.append(verdict, problems, placement, tenants.element, map.element, tiles, nodes, events);
  return cluster => {
    const groups = unpack(cluster.groups, cluster.tenants);
    fill(verdict, headline(cluster, groups));
    fill(problems, cluster.problems.map(problem));
    const { survey } = cluster;
    fill(placement, survey && [directoryLine(survey), plannerCards(survey)]);
    fill(tiles, charts(cluster.activity.series));
    fill(nodes, h('h2', 'Nodes'), nodeTable(cluster));
    showEvents(events, cluster.activity.events, filter);
    tenants.show(cluster.tenants, groups);
    map.show(groups);
  };
}

function headline({ problems, nodes }, groups) {
  const up = nodes.filter(node => !node.silence).length;
  const [leaderless, full] = [NO_LEADER, FULL].map(state => groups.filter(group => group.state === state).length);
  const title = leaderless + full ? `${counted(leaderless + full, 'group')} cannot take writes`
    : problems.length ? `${counted(problems.length, 'thing')} to look at` : 'All is well';
  return h('div.row', h(`h1.${problems[0]?.health ?? 'HEALTHY'}`, title),
    soft(`${up} of ${counted(nodes.length, 'node')} up · ${number(groups.length - leaderless)} of ${counted(groups.length, 'group')} with a leader`));
}

function problem(found) {
  return h(`section.problem.${found.health}`, h('h2.toned', found.title), h('p', found.cause),
    found.groupId ? h('a.button', { href: `#/group/${found.groupId}` }, 'See the cause and the fix')
      : found.remedies.length > 0 && h('details', h('summary', 'How to fix it'), remedies(found)));
}

export function charts(series) {
  if (!series) return [];
  const batching = series.durableEntries.map((entries, at) => series.syncs[at] ? entries / series.syncs[at] : 0);
  return [
    chart('Puts a second', series.puts), chart('Gets a second', series.gets),
    chart('p50 in ms, slowest node', series.p50), chart('p99 in ms, slowest node', series.p99),
    chart('Entries per fsync', batching, `saves ${number(Math.max(0, series.durableEntries[0] - series.syncs[0] || 0))} fsyncs/s`),
  ];
}

function chart(name, values, note) {
  const [peak, width] = [Math.max(0, ...values), Math.max(values.length - 1, FEWEST_SAMPLES)];
  const points = values.map((value, age) => `${width - age},${29 - 28 * value / (peak || 1)}`).join(' ');
  const summary = `${Math.ceil(width * SAMPLE_SECONDS / 60)} min peak ${number(peak)}`;
  return h('figure', h('figcaption.soft', name), h('b', number(values[0] ?? 0)), h('small.soft', note ?? summary),
    h('svg', { viewBox: `0 0 ${width} 30`, preserveAspectRatio: 'none', role: 'img', 'aria-label': summary }, h('polyline', { points })));
}

export function nodeState(node) {
  const [tone, name] = node?.silence === '' ? CONDITIONS[node.condition] ?? ['DEGRADED', 'unknown']
    : node?.isConnected ? ['DEGRADED', 'no answer'] : ['NO_LEADER', 'down'];
  return h(`span.toned.${tone}`, name);
}

function nodeTable(cluster) {
  const { survey } = cluster;
  const heads = ['Node', ...survey ? ['Zone'] : [], 'State', 'Address', 'Groups', 'Leads', 'CPU', 'Memory', 'Disk free', 'Log', 'Certificates', 'Version', 'Actions'];
  return table('Nodes', heads, cluster.nodes.map(node => {
    const state = [nodeState(node), survey && nodeNotes(survey, node.nodeId)];
    const known = [node.nodeId, ...survey ? [zoneOf(survey, node.nodeId)] : [], state, node.apiAddress || `${node.raftAddress} (Raft)`];
    const { log, certificateDays: days } = node;
    return node.silence || !log ? known : [
      ...known, number(node.groups), number(node.leads), `${Math.round(node.cores * 100)} %`, size(node.memoryBytes), size(log.freeBytes),
      [size(log.fileBytes), log.pinnedBy > 0 && [', pinned by ', groupLink(log.pinnedBy)]],
      days === undefined ? 'none' : days < 0 ? 'expired' : `${counted(days, 'day')} left`, node.version, drain(cluster, node),
    ];
  }));
}

function showEvents(element, events, filter) {
  const chosen = Object.keys(filter).filter(key => filter[key]);
  const choose = changes => () => showEvents(element, events, Object.assign(filter, changes));
  const cell = (event, key, text) => event[key] ? h('button.plain', { onclick: choose({ [key]: event[key] }) }, text) : null;
  const rows = events.filter(event => chosen.every(key => event[key] === filter[key])).map(event =>
    [time(event.time), cell(event, 'nodeId', `node ${event.nodeId}`), cell(event, 'groupId', groupName(event.groupId)), cell(event, 'kind', event.kind), h('span.prose', event.text)]);
  fill(element,
    h('div.row.spread', h('h2', 'Latest events'), chosen.length
      ? h('button', { onclick: choose({ nodeId: 0, groupId: 0, kind: '' }) }, 'Show all events')
      : soft('Click a node, a group or a kind to filter.')),
    table('Events', ['Time', 'Node', 'Group', 'Kind', 'Details'], rows));
}
