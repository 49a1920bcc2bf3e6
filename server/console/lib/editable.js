/**
 * Converts a value to text for an editor, and back, without changing a byte that was not edited. A text area turns all
 * line endings into `\n`, so each edit is applied to the exact text, of which the area shows a copy.
 */

import { text } from "./keys.js";

const BOM = "\ufeff";

/**
 * @typedef {object} Editable
 * @property {string} exact with its own line endings and byte order mark
 * @property {boolean} isEscaped a text area cannot hold the value, so a byte may be `\xNN`, and a backslash is `\\`
 */

/**
 * @param {Uint8Array} value
 * @param {boolean} [prefersEscapes]
 * @returns {Editable}
 */
export function editable(value, prefersEscapes = false) {
  const decoded = text(value);
  if (decoded !== undefined && !/\r(?!\n)/u.test(decoded) && !prefersEscapes) return { exact: decoded, isEscaped: false };

  const escape = (/** @type {string} */ letter) => (letter === "\\" ? "\\\\" : `\\x${letter.charCodeAt(0).toString(16).padStart(2, "0")}`);
  const letters = Array.from(value, (byte) => String.fromCharCode(byte)).join("");
  return { exact: decoded?.replace(/\\|\r(?!\n)/gu, escape) ?? letters.replace(/\\|\r(?!\n)|[^\t\n\r -~]/gu, escape), isEscaped: true };
}

/**
 * Returns the bytes of a value. Throws if it has an invalid escape.
 *
 * @param {Editable} value
 * @returns {Uint8Array}
 */
export function restored({ exact, isEscaped }) {
  if (!isEscaped) return new TextEncoder().encode(exact);

  const pieces = exact.split(/(\\x[0-9a-fA-F]{2}|\\\\)/u).map((part, index) => {
    if (index % 2) return [part === "\\\\" ? 0x5c : Number.parseInt(part.slice(2), 16)];
    const [invalid] = /\\.{0,3}/u.exec(part) ?? [];
    if (invalid) throw new Error(`Invalid escape “${invalid}”. Write a byte as \\xNN and a backslash as \\\\.`);
    return [...new TextEncoder().encode(part)];
  });
  return Uint8Array.from(pieces.flat());
}

/** @param {string} exact a text, of which this returns what a text area shows */
export function displayed(exact) {
  return exact.replace(/^\ufeff/u, "").replaceAll("\r\n", "\n");
}

/**
 * Returns the exact text before and after a range of the displayed one. A range of everything includes the byte order mark.
 *
 * @param {string} exact
 * @param {number} start
 * @param {number} end
 * @returns {[string, string]}
 */
export function around(exact, start, end) {
  if (start === 0 && end === displayed(exact).length) return ["", ""];

  const offset = (/** @type {number} */ position) => {
    let at = exact.startsWith(BOM) ? 1 : 0;
    for (let passed = 0; passed < position; passed++) at += exact.startsWith("\r\n", at) ? 2 : 1;
    return at;
  };
  return [exact.slice(0, offset(start)), exact.slice(offset(end))];
}

/**
 * Applies the change of a text area to the exact text. A new line gets the ending of the line in which it was typed.
 *
 * @param {string} exact
 * @param {string} now the area's text
 * @param {{start: number, end: number, ending: string}} edit a range of `now` that has surely changed, and the default ending
 * @returns {string}
 */
export function edited(exact, now, { start, end, ending }) {
  const old = displayed(exact);
  let kept = 0;
  while (kept < now.length - end && kept < old.length && old.at(-1 - kept) === now.at(-1 - kept)) kept++;
  let first = 0;
  while (first < Math.min(start, now.length - kept, old.length - kept) && old[first] === now[first]) first++;

  const [before, after] = around(exact, first, old.length - kept);
  const next = exact.indexOf("\n", before.length);
  const nearest = next < 0 ? exact.lastIndexOf("\n") : next;
  const own = nearest < 0 ? ending : exact[nearest - 1] === "\r" ? "\r\n" : "\n";
  return before + now.slice(first, now.length - kept).replaceAll("\n", own) + after;
}
