// The table of tenants. It searches and sorts all rows, and puts one page of them into the document.
// `h` creates an element, `fill` replaces its children, and `soft` creates dimmed text.

import { call } from './api.js';
import { fill, groupName, h, names, number, size, soft, table, toggle } from './dom.js';
import { STATES } from './map.js';

/**
 * The figures are missing while no node reports them. A quota or a limit of 0 means unlimited.
 * @typedef {{ id: number, name: string, nodes: number[], bytes?: number, quota?: number, limit?: number, rate: number,
 *   isThrottled: boolean, isFull: boolean, backupLag: number | null, state?: number }} Tenant
 * @typedef {{ title: string, key: (tenant: Tenant) => string | number, cell: (tenant: Tenant) => unknown, startsLow?: boolean }} Column
 */

/** The choices for the rows of a page. */
const PAGE_ROWS = [8, 50, 200];
/** The fetched rows stay cached for this time, multiplied by their number. */
const FRESH_MS_PER_ROW = 0.5;

/** The used fraction of the quota, or -1 without a quota. @param {Tenant} tenant */
const share = ({ bytes = 0, quota }) => quota ? bytes / quota : -1;

/**
 * A column of limits. An unlimited tenant sorts as the highest.
 * @param {string} title
 * @param {'quota' | 'limit'} field
 * @param {(value: number) => string} show
 * @returns {Column}
 */
const limits = (title, field, show) => ({
  title,
  key: ({ [field]: value = -1 }) => value || Infinity,
  cell: ({ [field]: value }) => value === undefined ? null : value ? show(value) : soft('none'),
});

/** @type {Column} */
const RATE = { title: 'Rate, units/s', key: ({ rate }) => rate, cell: ({ rate, isThrottled }) => [number(rate), isThrottled && h('span.toned.LAGGING', ' throttled')] };
/** @type {Column[]} */
const COLUMNS = [
  { title: 'Name', startsLow: true, key: ({ name }) => name || '~', cell: ({ id, name }) => h('a', { href: `#/group/${id}` }, name || groupName(id, '')) },
  { title: 'Id', startsLow: true, key: ({ id }) => id, cell: ({ id }) => soft(id) },
  { title: 'State', key: ({ state = -1 }) => state, cell: ({ state }) => state === undefined ? null : h(`span.toned.${STATES[state][0]}`, STATES[state][1]) },
  { title: 'Size', key: ({ bytes = -1 }) => bytes, cell: ({ bytes }) => bytes === undefined ? null : size(bytes) },
  limits('Quota', 'quota', size),
  { title: 'Used', key: share, cell: tenant => tenant.quota ? `${Math.floor(100 * share(tenant))} %` : null },
  RATE,
  limits('Rate limit', 'limit', number),
  { title: 'Nodes', startsLow: true, key: ({ nodes }) => nodes.map(node => `${node}`.padStart(10)).join(), cell: ({ nodes }) => nodes.join(', ') },
];
/** The age of the oldest write that is not in the bucket. A cluster without a bucket lacks this column. @type {Column} */
export const BACKUP = { title: 'Backup lag', key: ({ backupLag }) => backupLag ?? Infinity, cell: ({ backupLag }) => backupLag === null ? soft('unknown') : `${number(backupLag)} s` };

/** @type {Tenant[]} */
let known = [];
let freshUntil = 0;

/** All tenants by rising id. The call also updates the names that the other views show. */
export async function findTenants() {
  if (performance.now() < freshUntil) return known;
  /** @type {[number, string, number[], number[] | null, number, boolean, boolean, number | null][]} */
  const rows = await call('tenants', {});
  freshUntil = performance.now() + rows.length * FRESH_MS_PER_ROW;
  known = rows.map(([id, name, nodes, largest, rate, isThrottled, isFull, backupLag]) => {
    const [bytes, quota, limit] = largest ?? [];
    names.set(id, name);
    return { id, name, nodes, bytes, quota, limit, rate, isThrottled, isFull, backupLag };
  });
  return known;
}

export class TenantTable {
  /** @type {Tenant[]} */
  tenants = [];
  /** The link `#/load` shows the busiest tenants first. */
  column = location.hash === '#/load' ? RATE : COLUMNS[0];
  isRising = this.column !== RATE;
  page = 0;
  pageRows = PAGE_ROWS.find(count => `${count}` === localStorage.getItem('rows')) ?? PAGE_ROWS[0];

  search = h('input', { type: 'search', 'aria-label': 'Search tenants', placeholder: 'Search by name or id', oninput: () => this.draw(0) });
  pager = h('div.row');
  rows = h('div');
  element = h('section', { id: 'load' }, h('div.row.spread', h('div.row', h('h2', 'Tenants'), this.search), this.pager), this.rows);

  /**
   * @param {Tenant[]} tenants
   * @param {{ id: number, state: number }[]} groups
   */
  show(tenants, groups) {
    const states = new Map(groups.map(({ id, state }) => [id, state]));
    for (const tenant of tenants) tenant.state = states.get(tenant.id);
    this.tenants = tenants;
    this.draw(this.page);
  }

  /** @param {Column} column */
  sortBy(column) {
    this.isRising = column === this.column ? !this.isRising : column.startsLow === true;
    this.column = column;
    this.draw(0);
  }

  /** @param {number} count */
  resize(count) {
    this.pageRows = count;
    localStorage.setItem('rows', `${count}`);
    this.draw(0);
  }

  /** The tenants that match the search, in order. */
  matches() {
    const [text, sign] = [this.search.value.trim().toLowerCase(), this.isRising ? 1 : -1];
    return this.tenants.filter(({ id, name }) => name.includes(text) || `${id}`.includes(text))
      .map(tenant => ({ tenant, key: this.column.key(tenant) }))
      .sort((a, b) => a.key === b.key ? 0 : a.key > b.key ? sign : -sign)
      .map(({ tenant }) => tenant);
  }

  /** @param {number} page */
  draw(page) {
    const all = this.matches();
    this.page = Math.max(0, Math.min(page, Math.ceil(all.length / this.pageRows) - 1));
    const first = this.page * this.pageRows;
    const shown = all.slice(first, first + this.pageRows);
    fill(this.pager, all.length > PAGE_ROWS[0] && [
      PAGE_ROWS.map(count => toggle(`${count} rows`, count === this.pageRows, () => this.resize(count))),
      soft(`${number(first + 1)} to ${number(first + shown.length)} of ${number(all.length)}`),
      h('button', { onclick: () => this.draw(this.page - 1) }, 'Previous'), h('button', { onclick: () => this.draw(this.page + 1) }, 'Next'),
    ]);
    const hasBackup = this.column === BACKUP || this.tenants.some(({ backupLag }) => backupLag !== null);
    const columns = hasBackup ? [...COLUMNS, BACKUP] : COLUMNS;
    const heads = columns.map(column => h('button.plain', { onclick: () => this.sortBy(column) }, column.title));
    const rows = table('Tenants', heads, shown.map(tenant => columns.map(({ cell }) => cell(tenant))), this.tenants.length ? 'No tenant matches.' : 'None yet.');
    heads[columns.indexOf(this.column)].parentElement?.setAttribute('aria-sort', this.isRising ? 'ascending' : 'descending');
    fill(this.rows, rows);
  }
}
