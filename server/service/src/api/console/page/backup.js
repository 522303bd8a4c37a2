// Lists the times to which a tenant's continuous backup can be restored. A listing sends requests to the bucket,
// so it is repeated only on demand.
// `h` creates an element, `fill` replaces its children, and `soft` creates dimmed text.

import { call } from './api.js';
import { command, fill, h, soft, table } from './dom.js';
import { BACKUP } from './tenants.js';

/**
 * @typedef {{ revision: string, time: string }} Moment
 * @typedef {{ groupId: number, timeline: number, first: Moment, last: Moment }} Points
 */

const LISTING_SECONDS = 120;

/** @param {Points[]} ranges The newest first. */
function pointTable(ranges) {
  const rows = ranges.map(({ groupId, timeline, first, last }) => [first.time, last.time, `${first.revision} to ${last.revision}`, groupId, timeline]);
  return table('Restore points', ['From', 'To', 'Revisions', 'Group', 'Timeline'], rows, 'The bucket has no restore point.');
}

export class BackupCard {
  groupId = 0;
  lag = h('span');
  points = h('div.stack');
  element = h('section', h('div.row', h('h2', 'Restore points'), this.lag, h('button', { onclick: () => this.list() }, 'Refresh')), this.points);

  /**
   * @param {number} groupId
   * @param {import('./tenants.js').Tenant[]} tenants
   */
  show(groupId, tenants) {
    const tenant = tenants.find(({ id }) => id === groupId);
    fill(this.lag, tenant && [`${BACKUP.title}: `, BACKUP.cell(tenant)]);
    if (groupId === this.groupId) return;
    this.groupId = groupId;
    this.list();
  }

  async list() {
    const { groupId } = this;
    fill(this.points, soft('Listing the bucket…'));
    const found = await call(`restore-points/${groupId}`, {}, { seconds: LISTING_SECONDS }).then(
      ranges => [pointTable(ranges), ranges.length > 0 && command(`multiraft group restore ${groupId} --at ${ranges[0].last.time} --as NAME --config FILE`)],
      error => h('p.toned.NO_LEADER', { role: 'alert' }, `The bucket cannot be listed: ${error.message}`));
    if (groupId === this.groupId) fill(this.points, found);
  }
}
