// Elements, and the parts that all views share. Text never becomes markup.

const SVG = new Set(['svg', 'polyline']);

const nodes = children => children.flat(Infinity).filter(child => child || child === 0);

/** An element, as in h('a.button', { href }, 'text'). */
export function h(name, ...children) {
  const [tag, ...classes] = name.split('.');
  const element = SVG.has(tag) ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  element.classList.add(...classes);
  for (const [key, value] of Object.entries(children[0]?.constructor === Object ? children.shift() : {})) {
    if (key.startsWith('on')) element[key] = value;
    else set(element, key, value);
  }
  element.append(...nodes(children));
  return element;
}

function set(element, key, value) {
  if (key === 'style') element.style.cssText = value; // the page's policy refuses the attribute
  else element.setAttribute(key, value);
}

/** The title of a button names its action. A button is not reused for another action, which would inherit its focus or a click on it. */
const isReusable = (old, fresh) => old.nodeName === fresh.nodeName && (old.nodeName !== 'BUTTON' || old.title === fresh.title);

/** Changes only what differs, so that focus, selection and scrolling outlive a refresh. */
export function fill(parent, ...children) {
  const fresh = [...h('div', children).childNodes];
  while (parent.childNodes.length > fresh.length) parent.lastChild.remove();
  fresh.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(node);
    else if (!isReusable(old, node)) old.replaceWith(node);
    else if (node instanceof Element) update(old, node);
    else if (old.data !== node.data) old.data = node.data;
  });
}

function update(old, fresh) {
  for (const name of old.getAttributeNames()) if (name !== 'open' && !fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) set(old, name, value);
  old.onclick = fresh.onclick;
  fill(old, [...fresh.childNodes]);
}

export const card = (title, ...children) => h('section', h('h2', title), children);
export const soft = (...children) => h('span.soft', children);
export const isDirectory = id => id >= 4_294_900_000;
/** The names of groups by id, from the table of tenants. */
export const names = new Map();
export const groupName = (id, name) => isDirectory(id) ? 'directory' : name || names.get(id) || `group ${id}`;
export const groupLink = (id, name) => h('a', { href: `#/group/${id}` }, groupName(id, name));
export const field = (label, attributes) => h('label', label, h('input', attributes));
export const toggle = (label, isOn, onclick) => h('button', { 'aria-pressed': isOn, onclick }, label);

/** A handler that takes a form's values. */
export const submit = take => event => {
  event.preventDefault();
  take(Object.fromEntries(new FormData(event.target)));
};

export function table(label, heads, rows, empty = 'None.') {
  if (!rows.length) return soft(empty);
  return h('div.scroll', { tabindex: 0, role: 'group', 'aria-label': label }, h('table',
    h('thead', h('tr', heads.map(head => h('th', { scope: 'col' }, head)))),
    h('tbody', rows.map(row => h('tr', heads.map((_, at) => h('td', row[at] ?? '–')))))));
}

export function command(text) {
  const onclick = event => {
    getSelection().selectAllChildren(event.target.previousSibling);
    document.execCommand('copy'); // the newer call is for https alone
  };
  return h('div.command', h('code', text), h('button', { onclick }, 'Copy'));
}

export const remedies = problem => h('ul.stack', problem.remedies.map(remedy => {
  const told = [remedy.text, remedy.command && command(remedy.command)];
  return h('li', remedy.isLastResort ? h('details', h('summary.toned.NO_LEADER', 'Last resort: gives up data'), told) : told);
}));

const FORMATS = [0, 1].map(maximumFractionDigits => new Intl.NumberFormat('en', { maximumFractionDigits }));
const CLOCK = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' });
const DAY = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium' });

export const number = value => FORMATS[+(value < 100)].format(value);
export const counted = (count, noun) => `${number(count)} ${noun}${count == 1 ? '' : 's'}`;

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${number(bytes / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

export function time(when) {
  const date = new Date(when);
  if (isNaN(date)) return '–';
  return (Date.now() - date > 12 * 3600e3 ? `${DAY.format(date)} ` : '') + CLOCK.format(date);
}
