// All groups as cells on a canvas. A bad one has a ring and its name or id, so that it is seen among ten thousand, and without colours.

import { counted, fill, h, names, number, toggle } from './dom.js';

/** By the digits of a GroupMap. The last state comes from the table of tenants. */
export const STATES = [
  ['HEALTHY', 'well'], ['DEGRADED', 'member missing'], ['LAGGING', 'lagging member'],
  ['QUOTA', 'near quota'], ['DAMAGED', 'damaged'], ['NO_LEADER', 'no leader'], ['FULL', 'at quota'],
];
export const [NEAR_QUOTA, NO_LEADER, FULL] = [3, 5, 6];
const FIRST_BAD = 2;
const MOST_RINGS = 30;
/** A cell has room only for the last digits of such an id. */
const LONG_ID = 1e6;
const LABEL_LETTERS = 6;
const RING = 9;
const MARGIN = RING;
const USUAL_HEIGHT = 200;
const HINT = 'One cell is one group. Click it, or use the arrow keys and Enter.';

export function unpack({ runs, states }, tenants) {
  const groups = [];
  for (let run = 0; run < runs.length; run += 2) {
    for (let at = 0; at < runs[run + 1]; at++) groups.push({ id: runs[run] + at, state: +states[groups.length] });
  }
  const full = new Set(tenants.filter(tenant => tenant.isFull).map(tenant => tenant.id));
  for (const group of groups) if (group.state === NEAR_QUOTA && full.has(group.id)) group.state = FULL;
  return groups;
}

export class GroupMap {
  all = [];
  groups = [];
  ringed = [];
  /** The one state that is shown, and the cell under the pointer or the keyboard. */
  only = null;
  cursor = -1;

  title = h('h2');
  legend = h('div.row');
  hint = h('p.soft', { role: 'status' }, HINT);
  canvas = h('canvas', {
    tabindex: 0, role: 'application', 'aria-label': `Map of groups. ${HINT}`,
    onpointermove: event => this.point(this.cellAt(event)),
    onpointerleave: () => this.point(-1),
    onclick: event => this.open(this.cellAt(event)),
    onkeydown: event => this.press(event),
  });
  element = h('section', { id: 'groups' }, h('div.row.spread', this.title, this.legend), this.canvas, this.hint);

  constructor() {
    new ResizeObserver(() => requestAnimationFrame(() => this.draw())).observe(this.hint);
  }

  show(groups) {
    this.all = groups;
    this.filter(this.only);
  }

  filter(only) {
    this.only = only;
    this.groups = only === null ? this.all : this.all.filter(group => group.state === only);
    const counts = STATES.map(() => 0);
    for (const group of this.all) counts[group.state]++;
    fill(this.title, counted(this.all.length, 'group'));
    fill(this.legend, STATES.map(([tone, name], state) =>
      toggle([h(`span.swatch.${tone}`), `${number(counts[state])} ${name}`], state === only, () => this.filter(state === only ? null : state))));
    if (!this.all.length) fill(this.hint, 'There are no groups yet. Start one with ', h('code', 'multiraft group create NAME'), '.');
    this.draw();
  }

  corner(at) {
    return [MARGIN + at % this.columns * this.step, MARGIN + Math.floor(at / this.columns) * this.step];
  }

  centre(at) {
    return this.corner(at).map(edge => edge + (this.step - 1) / 2);
  }

  draw() {
    const { canvas, groups } = this;
    const width = canvas.clientWidth;
    if (!width) return;
    const step = this.step = Math.max(3, Math.min(36, Math.floor(Math.sqrt(width * USUAL_HEIGHT / groups.length))));
    this.columns = Math.floor((width - 2 * MARGIN) / step);
    canvas.width = width * devicePixelRatio;
    canvas.height = (Math.ceil(groups.length / this.columns) * step + 2 * MARGIN) * devicePixelRatio;
    const pen = canvas.getContext('2d');
    pen.scale(devicePixelRatio, devicePixelRatio);
    const colours = [...this.legend.querySelectorAll('.swatch')].map(swatch => getComputedStyle(swatch).color);
    const { color: ink, backgroundColor: paper, fontFamily } = getComputedStyle(this.element);
    Object.assign(pen, { font: `600 12px ${fontFamily}`, textAlign: 'center', textBaseline: 'middle', lineWidth: 2 });
    colours.forEach((colour, state) => {
      pen.fillStyle = colour;
      groups.forEach((group, at) => group.state === state && pen.fillRect(...this.corner(at), step - 1, step - 1));
    });
    const hasLabels = step >= 28;
    for (const [at, { id, state }] of hasLabels ? groups.entries() : []) {
      pen.fillStyle = state < FIRST_BAD ? ink : paper;
      const label = names.get(id)?.slice(0, LABEL_LETTERS) || (id < LONG_ID ? id : `…${id % 1000}`);
      pen.fillText(state < FIRST_BAD ? label : `${label}!`, ...this.centre(at), step - 4);
    }
    const bad = hasLabels ? [] : [...groups.keys()].filter(at => groups[at].state >= FIRST_BAD);
    this.ringed = bad.length > MOST_RINGS ? [] : bad;
    for (const at of this.ringed) this.ring(pen, at, colours[groups[at].state], paper);
    pen.strokeStyle = ink;
    if (groups[this.cursor]) pen.strokeRect(...this.corner(this.cursor).map(edge => edge - 1), step + 1, step + 1);
  }

  ring(pen, at, colour, paper) {
    const [x, y] = this.centre(at);
    const { id } = this.groups[at];
    const label = names.get(id) || id;
    const width = pen.measureText(label).width + 10;
    const left = x < this.canvas.clientWidth / 2 ? x + RING : x - RING - width;
    pen.strokeStyle = pen.fillStyle = colour;
    pen.beginPath();
    pen.arc(x, y, RING, 0, 2 * Math.PI);
    pen.stroke();
    pen.fillStyle = paper;
    pen.fillRect(left, y - RING, width, 2 * RING);
    pen.strokeRect(left, y - RING, width, 2 * RING);
    pen.fillStyle = colour;
    pen.fillText(label, left + width / 2, y + 1);
    this.groups[at].target = [Math.min(left, x - RING), Math.max(left + width, x + RING), y];
  }

  cellAt({ offsetX: x, offsetY: y }) {
    const ringed = this.ringed.find(at => {
      const [left, right, middle] = this.groups[at].target;
      return left <= x && x <= right && Math.abs(y - middle) <= RING;
    });
    const [column, row] = [x, y].map(offset => Math.floor((offset - MARGIN) / this.step));
    return ringed ?? (column >= 0 && column < this.columns ? row * this.columns + column : -1);
  }

  point(at) {
    if (at === this.cursor) return;
    const group = this.groups[this.cursor = at];
    fill(this.hint, group ? `Group ${names.get(group.id) || group.id}: ${STATES[group.state][1]}` : HINT);
    this.draw();
  }

  open(at) {
    if (this.groups[at]) location.hash = `#/group/${this.groups[at].id}`;
  }

  press(event) {
    if (event.key === 'Enter') return this.open(this.cursor);
    const move = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -this.columns, ArrowDown: this.columns }[event.key];
    if (!move) return;
    event.preventDefault();
    this.point(Math.max(0, Math.min(this.groups.length - 1, this.cursor + move)));
  }
}
