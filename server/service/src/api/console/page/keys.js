// A group's keys at any revision, as this node has them: also without a quorum.

import { referral } from './actions.js';
import { call, fromBase64, toBase64, toText } from './api.js';
import { counted, field, fill, h, size, soft, submit, table, toggle } from './dom.js';
import { findGroup, groupTitle } from './group.js';
import { keyText, shortKeyText } from './key-text.js';

const PAGE_KEYS = 50;
const MOST_DUMPED = 16 << 10;

export function keysView(main, name) {
  const element = main.appendChild(h('div.stack'));
  let group;
  return async cluster => {
    if (group || !(group = await findGroup(element, name))) return;
    element.replaceChildren(
      h('div.row', h('h1', `${groupTitle(group)}: keys`), h('a', { href: `#/group/${group.groupId}` }, 'Back to the group')),
      referral(cluster, group) || browser(group.groupId));
  };
}

function browser(groupId) {
  const headers = { 'multiraft-group': groupId };
  const range = request => call('etcdserverpb.KV/Range', { serializable: true, ...request }, { headers });
  const [list, value] = [h('section'), h('section.value')];
  const failed = element => error => fill(element, h('p.toned.NO_LEADER', { role: 'alert' }, error.message));
  const open = (key, revision) => range({ key, revision }).then(({ kvs }) => showValue(value, kvs[0])).catch(failed(value));

  async function page(key, rangeEnd, wanted) {
    const { kvs, more, count, header } = await range({ key: toBase64(key), rangeEnd, revision: wanted, limit: PAGE_KEYS, keysOnly: true });
    const revision = +wanted ? wanted : header.revision;
    const onclick = () => page([...fromBase64(kvs.at(-1).key), 0], rangeEnd, revision).catch(failed(list));
    fill(list, h('h2', `${more ? `${kvs.length} of ` : ''}${counted(count, 'key')} at revision ${revision}`),
      table('Keys', ['Key', 'Last revision', 'Version'], kvs.map(kv =>
        [h('button.plain.key', { onclick: () => open(kv.key, revision) }, shortKeyText(kv.key)), kv.modRevision, kv.version])),
      more && h('button', { onclick }, 'Next keys'));
  }

  async function search({ prefix, revision, name, password }) {
    fill(value, soft('Choose a key to see its value.'));
    delete headers.token;
    if (name) headers.token = (await call('etcdserverpb.Auth/Authenticate', { name, password }, { headers })).token;
    const key = prefix ? new TextEncoder().encode(prefix) : [0];
    await page(key, toBase64(prefix ? key.with(-1, key.at(-1) + 1) : [0]), revision || 0); // UTF-8 has no byte 255
  }

  search({}).catch(failed(list));
  return h('div.stack',
    h('section', h('form.row', { onsubmit: submit(values => search(values).catch(failed(list))) },
      field('Prefix', { name: 'prefix' }), field('Revision', { name: 'revision', type: 'number', min: 1, placeholder: 'newest' }),
      field('User, if the group has users', { name: 'name' }), field('Password', { name: 'password', type: 'password' }),
      h('button.primary', 'Show'))),
    h('div.columns', list, value));
}

function showValue(element, kv, chosen) {
  const bytes = fromBase64(kv.value);
  const forms = Object.entries({ Kubernetes: kubernetes, JSON: json, Text: text, Bytes: dump }).flatMap(([name, read]) => {
    try {
      return [[name, read(bytes)]];
    } catch {
      return []; // the value has no such form
    }
  });
  const [shown, content] = forms.find(([name]) => name === chosen) ?? forms[0];
  fill(element, h('h2', h('code', keyText(kv.key))),
    h('div.row', forms.map(([name]) => toggle(name, name === shown, () => showValue(element, kv, name))),
      soft(`${size(bytes.length)}, created at revision ${kv.createRevision}`, kv.lease !== '0' && `, lease ${BigInt(kv.lease).toString(16)}`)),
    h('pre', { tabindex: 0 }, content));
  element.scrollIntoView({ block: 'nearest' });
}

function text(bytes) {
  if (bytes.some(byte => byte < 9)) throw new Error('no text');
  return new TextDecoder('utf-8', { fatal: true }).decode(bytes);
}

/** Numbers stay as they are written: large ones would be rounded. */
function json(bytes) {
  const exact = (_, value, context) => typeof value === 'number' && !Number.isSafeInteger(value) ? JSON.rawJSON(context.source) : value;
  return JSON.stringify(JSON.parse(text(bytes), exact), null, 2);
}

function dump(bytes) {
  const hex = (value, digits) => value.toString(16).padStart(digits, '0');
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, MOST_DUMPED); at += 16) {
    const line = [...bytes.subarray(at, at + 16)];
    lines.push(`${hex(at, 4)}  ${line.map(byte => hex(byte, 2)).join(' ').padEnd(48)} ${String.fromCharCode(...line).replace(/[^ -~]/g, '.')}`);
  }
  return lines.join('\n') + (bytes.length > MOST_DUMPED ? `\n… and ${size(bytes.length - MOST_DUMPED)} more` : '');
}

/** Custom resources are stored as JSON. All others are `k8s\0` and an envelope in protobuf, with metadata as their first field. */
function kubernetes(bytes) {
  const { apiVersion, kind, metadata } = toText(bytes.subarray(0, 4)) === 'k8s\0' ? unwrap(bytes.subarray(4)) : JSON.parse(text(bytes));
  if (!apiVersion || !kind) throw new Error('no object');
  const labels = Object.entries(metadata.labels ?? {}).map(([name, value]) => `label: ${name}=${value}`);
  return [`${kind} ${[metadata.namespace, metadata.name].filter(Boolean).join('/')}`, `apiVersion: ${apiVersion}`, ...labels].join('\n');
}

function unwrap(envelope) {
  const first = (message, number) => fields(message, number)[0] ?? new Uint8Array();
  const texts = (message, ...numbers) => numbers.map(number => toText(first(message, number)));
  const metadata = first(first(envelope, 2), 1);
  const [[apiVersion, kind], [name, namespace]] = [texts(first(envelope, 1), 1, 2), texts(metadata, 1, 3)];
  return { apiVersion, kind, metadata: { name, namespace, labels: Object.fromEntries(fields(metadata, 11).map(label => texts(label, 1, 2))) } };
}

/** The values of one field of a message in protobuf, if they have a length. */
function fields(message, number) {
  let at = 0;
  const varint = () => message[at++] > 127 ? message[at - 1] - 128 + 128 * varint() : message[at - 1];
  const found = [];
  while (at < message.length) {
    const key = varint();
    const length = { 1: 8, 5: 4 }[key % 8] ?? varint() * (key % 8 === 2);
    if (key === number * 8 + 2) found.push(message.subarray(at, at + length));
    at += length;
  }
  return found;
}
