// Chooses the view, and refreshes it while the page is seen.
//
// A view is a function of the main element and of its group. It returns a function that shows the newest overview.

import { CONSOLE, call, elsewhere } from './api.js';
import { findSurvey } from './directory.js';
import { field, fill, h, submit, time } from './dom.js';
import { groupView } from './group.js';
import { keysView } from './keys.js';
import { clusterView } from './overview.js';
import { slowView } from './slow.js';
import { findTenants } from './tenants.js';

const PERIOD_MS = 2000;
const $ = selector => document.querySelector(selector);

let show, cluster, seenAt, timer;
let round = 0;

async function navigate() {
  const [, view = '', group, part] = location.hash.split('/');
  const chosen = view === 'slow' ? slowView : view !== 'group' ? clusterView : part === 'keys' ? keysView : groupView;
  $('dialog').close();
  $('main').replaceChildren();
  show = chosen($('main'), group);
  for (const link of $('nav').children) link.ariaCurrent = link.hash === `#/${view}` ? 'page' : null;
  $('main').focus({ preventScroll: true });
  await refresh();
  document.getElementById(view)?.scrollIntoView();
}

async function refresh() {
  const own = ++round;
  clearTimeout(timer);
  if (document.hidden) return;
  try {
    const [fresh, survey, tenants] = await Promise.all([call(`${CONSOLE}/Overview`, {}), findSurvey(), findTenants()]);
    if (own !== round) return;
    [cluster, seenAt] = [{ ...fresh, survey, tenants }, Date.now()];
    document.title = `${cluster.problems[0]?.title ?? 'All is well'} · multiraft`;
    fill($('#viewer'), `${cluster.role} at node ${cluster.nodeId}`);
    await show(cluster);
    fill($('#trouble'));
  } catch (error) {
    if (own !== round) return;
    if (error.status === 401 || error.status === 403) return signIn(error);
    const others = (cluster?.nodes ?? []).filter(node => node.nodeId !== cluster.nodeId && node.apiAddress);
    fill($('#trouble'), h('div.row',
      `This node does not answer (${error.message}).`, seenAt && ` The page shows the state at ${time(seenAt)}.`,
      others.map(node => h('a.button', { href: elsewhere(node) }, `Ask node ${node.nodeId}`))));
  }
  if (own === round) timer = setTimeout(refresh, PERIOD_MS);
}

function signIn(error) {
  const onsubmit = submit(({ token }) => {
    sessionStorage.setItem('token', token.trim());
    navigate();
  });
  show = navigate;
  fill($('#trouble'));
  $('main').replaceChildren(h('section', h('h1', 'Sign in'), h('p', `The node says: ${error.message}.`),
    h('form.row', { onsubmit },
      field('Token of the node’s --token-file', { name: 'token', type: 'password', pattern: '[ -~]+', required: '' }),
      h('button.primary', 'Sign in'))));
}

const { style } = document.documentElement;
style.colorScheme = localStorage.getItem('theme') ?? '';
$('#theme').onclick = () => {
  const isDark = style.colorScheme ? style.colorScheme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  localStorage.setItem('theme', style.colorScheme = isDark ? 'light' : 'dark');
  refresh();
};
$('#find').onsubmit = submit(({ group }) => {
  $('#find').reset();
  location.hash = `#/group/${encodeURIComponent(group.trim().toLowerCase())}`;
});
addEventListener('keydown', event => {
  if (event.key !== '/' || event.target.matches('input')) return;
  event.preventDefault();
  $('#find input').focus();
});
addEventListener('hashchange', navigate);
addEventListener('visibilitychange', refresh);
navigate();
