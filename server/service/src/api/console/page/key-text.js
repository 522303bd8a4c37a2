// Converts keys, which are arbitrary bytes, to text. Invisible characters and those that change the writing direction are escaped.

import { fromBase64 } from './api.js';

/** The characters that a table shows from each end of a long key. */
const END_LENGTH = 80;
/** The characters to escape. They include a space at either end, and stacked combining marks, which would cover other rows. */
const INVISIBLE = /(?! )[\p{C}\p{Z}\p{DI}]|^ | $|(?<=\p{M}{3})\p{M}/gu;
const UTF8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** @param {string} letter */
const hex = letter => Number(letter.codePointAt(0)).toString(16);

/** @param {string} key In base64. */
export function keyText(key) {
  try {
    return UTF8.decode(fromBase64(key)).replaceAll('\\', '\\\\').replace(INVISIBLE, letter => `\\u{${hex(letter)}}`);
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
