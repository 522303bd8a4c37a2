// Drives Chromium through the console of the cluster that server/tests/console.rs has made, and takes the pictures.
//
// node browse.mjs faults|measure|planner|leaderless|quota|tenant PID-OF-NODE-1 ADDRESS…

import assert from 'node:assert/strict';
import { execSync } from 'node:child_process';
import { readFileSync, readdirSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import axe from 'axe-core';
import { chromium } from 'playwright-core';

const [task, pid, ...nodes] = process.argv.slice(2);
const DESKTOP = { width: 1360, height: 940 };
const browser = await chromium.launch({ executablePath: execSync('command -v chromium').toString().trim() });
const page = await browser.newPage({ viewport: DESKTOP });
page.setDefaultTimeout(60_000);

const mistakes = [];
page.on('pageerror', error => mistakes.push(error.stack));
page.on('console', message => message.text().includes('Content Security') && mistakes.push(message.text()));
page.on('request', request => nodes.includes(new URL(request.url()).host) || mistakes.push(`asked ${request.url()}`));

const sees = (text, within = page) => within.getByText(text).first().waitFor();
const click = (role, name, within = page) => within.getByRole(role, { name }).first().click();
const card = title => page.locator('section', { has: page.getByRole('heading', { name: title }) });
const row = (table, text) => page.getByRole('group', { name: table }).locator('tbody tr', { hasText: text }).first();

/** Takes a picture, and judges the view for screen readers and contrast, in both themes, and at a telephone's width. */
async function picture(name) {
  await page.mouse.move(0, 0);
  await page.screenshot({ path: `${name}.png` });
  await page.evaluate(axe.source);
  for (const colorScheme of ['dark', 'light']) {
    await page.emulateMedia({ colorScheme });
    const { violations } = await page.evaluate('axe.run({ resultTypes: ["violations"] })');
    mistakes.push(...violations.map(({ id, nodes }) => `${name}, ${colorScheme}: ${id}: ${nodes[0].html}`));
  }
  await page.setViewportSize({ width: 375, height: 800 });
  assert.ok(await page.evaluate('document.documentElement.scrollWidth <= innerWidth'), `${name} is too wide`);
  await page.setViewportSize(DESKTOP);
}

async function find(group) {
  await page.keyboard.press('/');
  await page.keyboard.type(`${group}\n`);
  await page.getByRole('heading', { level: 1, name: `Group ${group}` }).waitFor();
}

async function act(within, label, command, confirm) {
  // A refresh can move a button between the press and the release of the mouse. One event cannot miss it.
  const button = within.getByRole('button', { name: label }).first();
  await button.hover();
  await button.dispatchEvent('click');
  const dialog = page.getByRole('dialog');
  await sees(command, dialog);
  if (label === 'Remove') await picture('action');
  await click('button', confirm, dialog);
  await sees('Done.', dialog);
  await page.keyboard.press('Escape');
}

/** Clicks on the map where it has the colour of a state. */
async function clickCell(state) {
  const position = await page.waitForFunction(state => {
    const canvas = document.querySelector('canvas');
    const want = getComputedStyle(document.querySelector(`.swatch.${state}`)).color;
    const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
    const at = data.findIndex((_, at) => at % 4 === 0 && `rgb(${data[at]}, ${data[at + 1]}, ${data[at + 2]})` === want) / 4;
    return at >= 0 && canvas.width === canvas.clientWidth && { x: at % canvas.width + 3, y: Math.floor(at / canvas.width) + 3 };
  }, state);
  await page.locator('canvas').click({ position: await position.jsonValue() });
}

async function findsFaults() {
  await sees('1 group cannot take writes');
  await sees('down', row('Nodes', /^4/));
  await page.locator('figure', { hasText: /Puts a second[1-9]/ }).waitFor();
  await page.locator('figure', { hasText: /fsync(0\.)?[1-9]/ }).waitFor();
  await sees('Group orders');
  await picture('cluster');
  await card('Node 4 is down').getByText('How to fix it').click();
  await card('Node 4 is down').getByText('Last resort').click();
  await sees('multiraft node decommission 4');
  const filter = row('Events', /node \d/).getByRole('button').first();
  await filter.click();
  await sees('Show all events');
  assert.ok(new Set(await page.locator('#events td:nth-child(2)').allTextContents()).size <= 1);

  await clickCell('NO_LEADER');
  await sees('Cause: It needs 2 of its 2 voters and has 1, because node 4 is down');
  await sees('Start node 4 again: run this on 127.0.0.1');
  await page.getByText('Last resort').click();
  await sees(new RegExp(`recover-quorum \\d+ --survivors 3 --endpoint ${nodes[2]}$`));
  await sees('none', card('Leaders'));
  await picture('no-leader');
  await click('link', 'Browse keys');
  await sees('Go on at node 3');

  await click('link', 'Cluster');
  await page.getByRole('button', { name: '1 lagging member' }).press('Enter');
  await page.locator('canvas').press('ArrowRight');
  await page.keyboard.press('Enter');
  await sees('Node 3 lacks entries');
  await page.waitForFunction(() => document.querySelector('progress')?.value > 0);
  await picture('lagging');

  await click('link', 'Why is it slow?');
  await page.locator('.bar span').first().waitFor({ state: 'attached' });
  await sees(/^(log|peers|leader|queue|store) [\d,.]+ ms$/);
  await sees('% of the time of these requests went to');
  await picture('slow');

  await click('link', 'Cluster');
  await page.setViewportSize({ width: 390, height: 1100 });
  await click('button', 'Light / dark');
  await sees('1 no leader');
  await sleep(500);
  await page.screenshot({ path: 'telephone.png' });
  await page.setViewportSize(DESKTOP);
  await page.evaluate('localStorage.clear()');
  await page.reload();
}

async function listsTenants() {
  const [tenants, search] = [card('Tenants'), page.getByLabel('Search tenants')];
  const names = () => tenants.locator('td:first-child').allTextContents();
  await row('Tenants', /^shop1well[\d.]+ KiB2 GiB0 %.*none1, 2, 3$/).waitFor();
  assert.deepEqual(await names(), ['billing', 'orders', 'search', 'shop', 'group 3', 'group 4', 'group 5', 'group 6']);
  await click('button', 'Next', tenants);
  assert.equal((await names())[0], 'group 7');
  await click('button', 'Size', tenants);
  assert.equal((await names())[0], 'orders');
  await click('button', 'Size', tenants);
  assert.ok(!(await names()).includes('orders'));
  await page.goto(`http://${nodes[0]}/#/load`);
  await sees('Rate, units/s', tenants.locator('[aria-sort=descending]'));
  await sees(/[1-9]/, tenants.locator('tr:first-child td:nth-child(7)'));
  await search.fill('nothing');
  await sees('No tenant matches');
  await search.fill('ILL'); // the page's node has no replica of it
  await page.waitForResponse(/tenants$/);
  assert.deepEqual(await names(), ['billing']);
  await click('link', 'billing', tenants);
  await page.getByRole('heading', { level: 1, name: 'Group billing' }).waitFor();
}

async function findsFullTenant() {
  await page.setViewportSize({ width: 1280, height: 800 });
  await sees('1 group cannot take writes');
  await sees('1 at quota');
  await row('Tenants', /^orders1000000000at quota.*MiB1 MiB\d{3} %/).waitFor();
  await sees(/^orders$/, card('Latest events'));
  assert.ok(await page.getByRole('group', { name: 'Events' }).evaluate(table => table.scrollWidth <= table.clientWidth));
  assert.equal(await row('Nodes', /^1/).locator('td').nth(4).textContent(), '1'); // the directory is no tenant
  await click('link', 'See the cause and the fix', card('has reached its quota'));
  await sees('multiraft group set 1000000000 --quota');
}

async function showsRestoredTenant() {
  await sees('1 to 8 of 9');
  await row('Nodes', /^1/).locator('td:nth-child(5)', { hasText: /^9$/ }).waitFor(); // the replaced group is no tenant
  await click('button', '50 rows');
  await click('link', 'orders', card('Tenants'));
  await row('Restore points', /Z\d to 41000000000/).waitFor();
  await row('Restore points', /to 1000000004/).waitFor();
  await sees(/^Backup lag: \d/);
  await picture('restore-points');
  await click('link', 'Browse keys');
  for (const key of ['a\\u{202e}b\\u{20}', '\\xff\\x00', /^k{80}…k{77}end$/]) await click('button', key);
  await sees(/^k{3000}end$/);
  assert.ok(await page.getByRole('group', { name: 'Keys' }).evaluate(table => table.scrollWidth <= table.clientWidth));
  await picture('odd-keys');
}

async function browsesKeys() {
  await find('shop');
  await sees('60', row('Watches', '/users/'));
  await sees('3600 s', row('Leases', 'beef'));
  await sees('of 2 GiB');
  await click('link', 'Browse keys');
  const shown = [['/colour', '<img src=x'], ['/config', '"id": 12345678901234567890'], ['/raw', '00 ff'], ['web-0', 'Pod default/web-0']];
  for (const [key, value] of shown) {
    await click('button', key);
    await sees(value, page.locator('pre'));
  }
  await picture('keys');
  await click('button', 'Next keys');
  await sees('/users/69');
  await page.getByLabel('Revision').fill('2');
  await click('button', 'Show');
  await sees('1 key at revision 2');
  await click('button', '/colour');
  await sees('red', page.locator('pre'));
  await page.getByLabel('Revision').fill('9999');
  await click('button', 'Show');
  await sees('future revision');
  await click('link', 'Back to the group');
}

async function acts() {
  const download = page.waitForEvent('download');
  await act(page, 'Back up', 'group export 1 shop.db', 'Back up group 1');
  await (await download).saveAs('shop.db');
  await find('search');
  const third = row('Members', /^3/);
  const snapshot = await third.getByRole('button', { name: 'Snapshot' }).elementHandle();
  await act(third, 'Promote', 'group promote 2 --node 3', 'Promote node 3');
  await sees('Make leader', third);
  assert.equal(await snapshot.textContent(), 'Snapshot…', 'a refresh has given a button another action');
  await act(third, 'Snapshot', `group snapshot 2 --endpoint ${nodes[2]}`, 'Make a snapshot');
  // A row is found again for each action, and a replica that responds late loses its role for a moment. Only the id is stable.
  const heir = await row('Members', 'follower').locator('td').first().textContent();
  const heirsRow = row('Members', new RegExp(`^${heir}`));
  await act(heirsRow, 'Make leader', `group transfer 2 --to ${heir}`, 'the leader');
  await sees(/^leader$/, heirsRow);
  await act(third, 'Remove', 'The loss of one more stops it', 'Remove node 3');
  await third.waitFor({ state: 'detached' });
  await find('nothing');
  await sees('was not found');
  await click('link', 'Cluster');
  await act(row('Nodes', /^3/), 'Drain', `node drain --endpoint ${nodes[2]}`, 'Drain node 3');
  await sees(/^0$/, row('Nodes', /^3/));
}

async function keepsToRoles() {
  process.kill(pid, 'SIGKILL');
  await sees('This node does not answer');
  await click('link', 'Ask node 2');
  await page.getByLabel('Token').waitFor();
  assert.equal((await page.request.post(`http://${nodes[1]}/console/tenants`, { data: {} })).status(), 401);
  assert.equal((await page.request.post(`http://${nodes[1]}/console/restore-points/1`, { data: {} })).status(), 401);
  await page.getByLabel('Token').fill('the-token-of-a-mere-reader');
  await click('button', 'Sign in');
  await sees('Node 1 is down');
  await find('shop');
  assert.equal(await page.getByRole('button', { name: '…' }).count(), 0);
  const ask = (method, request) => page.evaluate(async ([method, request]) =>
    (await import('/console/api.js')).call(method, request).catch(error => error.status), [method, request]);
  for (const method of ['etcdserverpb.KV/Range', 'multiraft.admin.v1.Admin/Export', 'multiraft.console.v1.Console/Upkeep']) {
    assert.equal(await ask(method, {}), 403, method);
  }
  const { replicas } = await ask('multiraft.console.v1.Console/Group', { group: 'shop' });
  assert.deepEqual(replicas.flatMap(replica => [...replica.watches, ...replica.leases]), []);
}

async function findsStoppedPlanner() {
  await sees('Directory: led by node');
  await sees('Planner: stopped by a mass failure');
  assert.deepEqual(await page.locator('#nodes td:nth-child(2)').allTextContents(), [...'abcadd']);
  assert.equal(await page.getByRole('cell', { name: /^down|^dead/ }).count(), 2);
  await row('Tenants', /^orders.*MiB1 GiB/).waitFor();
  assert.deepEqual(await page.locator('#load td:first-child').allTextContents(), ['orders', 'group 7', 'group 8']);
  await sees('up', row('Nodes', /^2/));
  await sees('dead', row('Nodes', /^5/));
  await row('Moves', /orders.*node 1node 4requested.*\d+ %.+/).waitFor();
  await page.waitForFunction(() => document.querySelector('#zones progress')?.value > 0);
  await row('Blocked groups', /group 7node 5heal.*multiraft cluster/).waitFor();
  await sees('cannot be healed');
  await sees('3 groups');
  await picture('planner');
  for (const [title, command] of [['A mass failure', 'cluster confirm'], ['The planner is paused', 'cluster resume'], ['Node 5 is down', 'node retire 5']]) {
    for (const summary of await card(title).locator('summary').all()) await summary.click();
    await sees(`multiraft ${command} --endpoint ${nodes[0]}`, card(title));
  }

  await find('orders');
  await row('Policy', /^managed.*requested: 2, 3, 4.*1 GiB/).waitFor();
  await row('Moves', 'requested').waitFor();
  await sees(/^b$/, row('Members', /^2/));
  assert.equal(await page.getByRole('button', { name: 'Remove' }).count(), 0);
  await picture('moving');
  await find('8'); // the page's node has no replica of it
  await sees('pinned', row('Policy', 'wanted'));
  await sees('multiraft group manage 8 --endpoint');
  await row('Members', 'leader').waitFor();
  await page.goto(`http://${nodes[0]}/#/group/1000000001`);
  await sees('multiraft group undelete 1000000001');
  await click('link', 'Cluster');
  await click('link', /^Directory$/);
  await page.getByRole('heading', { level: 1, name: 'The directory' }).waitFor();
  await row('Members', 'leader').waitFor();
}

async function findsNoDirectory() {
  await sees('Directory: no leader');
  await sees('Tenants are served, but nothing is created', card('The directory has no leader'));
  await sees('up', row('Nodes', /^1/));
  await sees('Retired nodes: 5, 6');
  await picture('leaderless');
  for (const summary of await card('The directory has no leader').locator('summary').all()) await summary.click();
  await sees('multiraft cluster recover --lost 2,3,4');
}

/** Percent of a core that the node takes in twenty seconds. */
async function nodeLoad() {
  const threads = () => new Map(readdirSync(`/proc/${pid}/task`).map(id => [id, parseInt(readFileSync(`/proc/${pid}/task/${id}/schedstat`))]));
  const before = threads();
  await sleep(20_000);
  return [...threads()].reduce((sum, [id, nanos]) => sum + nanos - (before.get(id) ?? 0), 0) / 20e7;
}

async function measure() {
  await sees('10,000 well');
  const frames = page.evaluate(async () => {
    const times = [];
    while (times.length < 600) times.push(await new Promise(requestAnimationFrame));
    return Math.max(...times.slice(1).map((time, at) => time - times[at]));
  });
  const { x, y } = await page.locator('canvas').boundingBox();
  await page.mouse.move(x + 20, y + 20);
  await page.mouse.move(x + 1200, y + 150, { steps: 300 });
  for (const column of ['Size', 'Nodes', 'Name']) await click('button', column, card('Tenants'));
  await page.getByLabel('Search tenants').pressSequentially('123');
  const [longest, watched] = [await frames, await nodeLoad()];
  await page.goto('about:blank');
  const alone = await nodeLoad();
  console.log(`longest of 600 frames ${longest.toFixed(0)} ms; node ${watched.toFixed(2)} % of a core with a viewer, ${alone.toFixed(2)} % without`);
  assert.ok(longest < 100 && watched - alone < 1);
}

try {
  await page.goto(`http://${nodes[0]}/`);
  const faults = [findsFaults, listsTenants, browsesKeys, acts, keepsToRoles];
  for (const part of { faults, measure: [measure], planner: [findsStoppedPlanner], leaderless: [findsNoDirectory], quota: [findsFullTenant], tenant: [showsRestoredTenant] }[task]) await part();
  assert.deepEqual(mistakes, []);
} catch (error) {
  console.error(mistakes);
  await page.screenshot({ path: `failure-${task}.png`, fullPage: true });
  throw error;
} finally {
  await browser.close();
}
