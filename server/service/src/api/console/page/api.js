// Calls of the node that has served this page. Numbers of 64 bits come as text, bytes as base64.

export const CONSOLE = 'multiraft.console.v1.Console';
export const DIRECTORY = 'multiraft.cluster.v1.Directory';
export const ADMIN = 'multiraft.admin.v1.Admin';

/** The node's response. An error has its `status`, unless the node did not answer. */
export async function post(method, request, { headers, seconds = 10 } = {}) {
  const token = sessionStorage.getItem('token');
  const response = await fetch(`/console/${method}`, {
    method: 'POST',
    headers: { 'content-type': 'application/json', ...(token && { authorization: `Bearer ${token}` }), ...headers },
    body: JSON.stringify(request),
    signal: AbortSignal.timeout(seconds * 1000),
  });
  if (response.ok) return response;
  throw Object.assign(new Error(await response.text() || `HTTP ${response.status}`), { status: response.status });
}

export const call = async (...parts) => (await post(...parts)).json();

export const fromBase64 = text => Uint8Array.from(atob(text), letter => letter.charCodeAt(0));
export const toBase64 = bytes => btoa(Array.from(bytes, byte => String.fromCharCode(byte)).join(''));
export const toText = bytes => new TextDecoder().decode(bytes);

/** The same view on another node. */
export const elsewhere = node => `${location.protocol}//${node.apiAddress}/${location.hash}`;
