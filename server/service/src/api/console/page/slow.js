// Where the time of slow requests went.

import { card, fill, groupLink, h, number, soft, time } from './dom.js';
import { charts } from './overview.js';

const STAGES = new Map([
  ['admission', ['#8a94a6', 'waiting for the group’s rate limit, or for its data to be loaded']],
  ['queue', ['#e0b400', 'waiting for a busy thread of this node']],
  ['leader', ['#d6455d', 'reaching the leader, or waiting for an election']],
  ['log', ['#3b82d6', 'syncing the log to this node’s disk']],
  ['peers', ['#ee7c12', 'waiting for a majority: the network, or the other nodes’ disks']],
  ['commit', ['#8c613c', 'handing on what is committed']],
  ['apply', ['#a45fd0', 'waiting for earlier entries to be applied']],
  ['store', ['#2a9d68', 'reading or changing the keys']],
  ['answer', ['#49bfd0', 'waiting for a thread to answer the client']],
]);

const colour = name => `--cell: ${STAGES.get(name)?.[0]}`;
const swatch = name => h('span.swatch', { style: colour(name) });
const millis = micros => `${number(micros / 1000)} ms`;
const sum = stages => stages.reduce((micros, stage) => micros + +stage.micros, 0);

function verdict(requests) {
  const all = requests.flatMap(request => request.stages);
  const [[micros, name, meaning]] = [...STAGES]
    .map(([name, [, meaning]]) => [sum(all.filter(stage => stage.name === name)), name, meaning]).sort((a, b) => b[0] - a[0]);
  return h('p', micros ? [`${Math.round(100 * micros / sum(all))} % of the time of these requests went to `, h('b', name), `: ${meaning}.`]
    : 'No recent request took as long as serve --slow-request says.');
}

export function slowView(main) {
  return ({ activity }) => fill(main, h('h1', 'Why is it slow?'), verdict(activity.slow), h('div.columns.tiles', charts(activity.series)),
    card('What a request waits for, in order', h('ul.columns', [...STAGES].map(([name, [, meaning]]) => h('li', swatch(name), h('b', name), ' ', soft(meaning))))),
    card('Recent slow requests, the slowest first', slowList(activity.slow)));
}

export function slowList(requests) {
  if (!requests.length) return soft('None of late.');
  return h('ul.stack', requests.toSorted((a, b) => sum(b.stages) - sum(a.stages)).map(({ stages, call, groupId, nodeId, beginMicros, hasFailed }) => {
    const total = sum(stages);
    return h('li',
      h('div.row', h('b', millis(total)), h('span', `${call} in `, groupLink(groupId)), soft(`at node ${nodeId}, ${time(beginMicros / 1000)}`),
        hasFailed && h('span.toned.NO_LEADER', 'failed or given up')),
      h('div.bar', stages.map(({ name, micros }) => h('span', { style: `${colour(name)}; flex: ${micros}`, title: `${name} ${millis(micros)}` }))),
      h('div.row.soft', stages.filter(stage => stage.micros >= total / 100).map(({ name, micros }) => h('span', swatch(name), `${name} ${millis(micros)}`))));
  }));
}
