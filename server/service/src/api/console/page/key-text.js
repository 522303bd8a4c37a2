// Keys are arbitrary bytes. Their text has no invisible characters, and none that change the direction of writing.

import { fromBase64 } from './api.js';

/** The characters that a table shows from each end of a long key. */
const END_LENGTH = 80;
const UTF8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** @param {string} letter */
const hex = letter => Number(letter.codePointAt(0)).toString(16);

/** @param {string} key In base64. */
export function keyText(key) {
  try {
    return UTF8.decode(fromBase64(key)).replaceAll('\\', '\\\\').replace(/(?! )[\p{C}\p{Z}\p{DI}]/gu, letter => `\\u{${hex(letter)}}`);
  } catch {
    return atob(key).replaceAll('\\', '\\\\').replace(/[^ -~]/g, byte => `\\x${hex(byte).padStart(2, '0')}`);
  }
}

/** @param {string} key In base64. */
export function shortKeyText(key) {
  const letters = [...keyText(key)];
  if (letters.length > 2 * END_LENGTH) letters.splice(END_LENGTH, letters.length - 2 * END_LENGTH, '…');
  return letters.join('');
}
