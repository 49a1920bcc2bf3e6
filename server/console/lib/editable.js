/**
 * Converts a value to text for an editor, and back without changing a byte that was not edited. A text area turns all
 * line endings into `\n` and cannot hold arbitrary bytes, so those are restored from the original.
 */

import { difference } from "./difference.js";
import { text } from "./keys.js";

const BOM = "\ufeff";
const LINE_ENDING = /\r\n|\r|\n/gu;

/**
 * @typedef {object} Editable
 * @property {string} text with `\n` between lines and without a byte order mark
 * @property {string[]} endings the original ending of each line but the last
 * @property {boolean} hasBom
 * @property {boolean} isEscaped the value is not text, so bytes are written as `\xNN` and a backslash as `\\`
 */

/**
 * @param {Uint8Array} value
 * @returns {Editable}
 */
export function editable(value) {
  const decoded = text(value);
  const whole = decoded ?? Array.from(value, (byte, index) => escapeByte(byte, value[index + 1])).join("");
  const hasBom = whole.startsWith(BOM);
  const body = hasBom ? whole.slice(1) : whole;
  return { text: body.replace(LINE_ENDING, "\n"), endings: body.match(LINE_ENDING) ?? [], hasBom, isEscaped: decoded === undefined };
}

/**
 * Returns the bytes of an edited text. Throws if it has an invalid escape.
 *
 * @param {Editable} original
 * @param {string} edited
 * @returns {Uint8Array}
 */
export function restored(original, edited) {
  const whole = (original.hasBom ? BOM : "") + withEndings(original, edited);
  return original.isEscaped ? unescaped(whole) : new TextEncoder().encode(whole);
}

/**
 * Gives each kept or changed line its old ending, and an added line that of its predecessor.
 *
 * @param {Editable} original
 * @param {string} edited
 * @returns {string}
 */
function withEndings({ text: before, endings }, edited) {
  let ending = endings[0] ?? "\n";
  if (endings.every((other) => other === ending)) return edited.replaceAll("\n", ending);

  /** @type {string[]} */
  const parts = [];
  /** @type {(string | undefined)[]} endings of removed lines, for the lines that replace them */
  let removed = [];
  let oldLine = 0;
  for (const line of difference(before, edited)) {
    if (line.kind === "old") {
      removed.push(endings[oldLine++]);
      continue;
    }
    if (line.kind === "same") removed = [];
    ending = (line.kind === "same" ? endings[oldLine++] : removed.shift()) ?? ending;

    // `\r` and the `\n` of an empty line after it would read as one ending.
    const wouldMerge = line.text === "" && ending === "\n" && parts.at(-1) === "\r";
    parts.push(line.text, wouldMerge ? "\r" : ending);
  }
  return parts.slice(0, -1).join("");
}

/**
 * @param {number} byte
 * @param {number} [next]
 * @returns {string}
 */
function escapeByte(byte, next) {
  if (byte === 0x5c) return "\\\\";
  const isPlain = (byte >= 0x20 && byte < 0x7f) || byte === 0x09 || byte === 0x0a || (byte === 0x0d && next === 0x0a);
  return isPlain ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`;
}

/**
 * @param {string} escaped
 * @returns {Uint8Array}
 */
function unescaped(escaped) {
  const parts = escaped.split(/(\\x[0-9a-fA-F]{2}|\\\\)/u);
  const pieces = parts.map((part, index) => {
    if (index % 2) return [part === "\\\\" ? 0x5c : Number.parseInt(part.slice(2), 16)];
    const [invalid] = /\\.{0,3}/u.exec(part) ?? [];
    if (invalid) throw new Error(`Invalid escape “${invalid}”. Write a byte as \\xNN and a backslash as \\\\.`);
    return [...new TextEncoder().encode(part)];
  });
  return Uint8Array.from(pieces.flat());
}
