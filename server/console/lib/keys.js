/** Converts keys and values between bytes, base64 as the API has them, and text. */

/**
 * One name of a lock, election or service, or all names with a prefix.
 *
 * @typedef {{name: string, isPrefix?: boolean}} Scope
 */

/** @type {Scope} */
export const EVERY_NAME = { name: "", isPrefix: true };
/** Prefix of the server's own keys, which only its services write. */
export const INTERNAL = "/_tenure/";
/** All keys except the server's own. */
export const USER_KEYS = [
  { key: "AA==", range_end: encode(INTERNAL) },
  { key: encode(after(new TextEncoder().encode(INTERNAL))), range_end: "AA==" },
];

const fatal = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/**
 * Returns a text, or bytes, in base64.
 *
 * @param {string | Uint8Array} value
 * @returns {string}
 */
export function encode(value) {
  const bytes = typeof value === "string" ? new TextEncoder().encode(value) : value;
  let text = "";
  for (let at = 0; at < bytes.length; at += 8_192) text += String.fromCharCode(...bytes.subarray(at, at + 8_192));
  return btoa(text);
}

/**
 * @param {string | undefined} base64
 * @returns {Uint8Array}
 */
export function bytes(base64) {
  return Uint8Array.from(atob(base64 ?? ""), (letter) => letter.charCodeAt(0));
}

/**
 * Returns the text of these bytes, or undefined if they are none.
 *
 * @param {Uint8Array} value
 * @returns {string | undefined}
 */
export function text(value) {
  try {
    const decoded = fatal.decode(value);
    // Control characters other than white space mean that it is data.
    return /[\u0000-\u0008\u000e-\u001f\u007f]/u.test(decoded) ? undefined : decoded;
  } catch {
    return undefined;
  }
}

/** What a reader would miss or misread: control characters, an escape, and a space unless it is alone within a name. */
const ILLEGIBLE = /\p{C}|%(?=[\dA-Fa-f]{2})|[^\S ]|(?<![^\s/]) | (?![^\s/])/gu;

/**
 * Returns a key as text that names it exactly: what is not legible is written as `%XX`.
 *
 * @param {Uint8Array} key
 * @returns {string}
 */
export function legible(key) {
  const readable = text(key)?.replace(ILLEGIBLE, (letter) => Array.from(new TextEncoder().encode(letter), escaped).join(""));
  return readable ?? Array.from(key, (byte) => (byte > 0x20 && byte < 0x7f && byte !== 0x25 ? String.fromCharCode(byte) : escaped(byte))).join("");
}

/**
 * @param {number} byte
 * @returns {string}
 */
function escaped(byte) {
  return `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
}

/**
 * Returns the key that `legible` wrote, or that a person typed.
 *
 * @param {string} name
 * @returns {Uint8Array}
 */
export function parsed(name) {
  const parts = name.split(/(%[0-9A-Fa-f]{2})/u);
  const pieces = parts.map((part, place) =>
    place % 2 ? [Number.parseInt(part.slice(1), 16)] : [...new TextEncoder().encode(part)],
  );
  return Uint8Array.from(pieces.flat());
}

/**
 * Returns the end of the range of all keys that begin with `prefix`.
 *
 * @param {Uint8Array} prefix
 * @returns {Uint8Array}
 */
export function after(prefix) {
  for (let at = prefix.length - 1; at >= 0; at--) {
    const byte = prefix[at] ?? 0;
    if (byte < 0xff) return Uint8Array.from([...prefix.subarray(0, at), byte + 1]);
  }
  // No key is greater than all of these bytes: the range has no end.
  return Uint8Array.from([0]);
}

/**
 * Returns the range of all keys below a name of the server's own, such as a lock.
 *
 * @param {string} kind `lock`, `election`, `registry` or `session`
 * @param {Scope} [scope] all names of this kind by default
 * @returns {{key: string, range_end: string}}
 */
export function below(kind, { name, isPrefix } = EVERY_NAME) {
  const segment = name.replace(/[/%\u0000-\u001f\u007f]/gu, (letter) => escaped(letter.charCodeAt(0)));
  return starting(new TextEncoder().encode(`${INTERNAL}${kind}/${segment}${isPrefix ? "" : "/"}`));
}

/**
 * Returns the range of all keys that begin with `prefix`, which may be empty.
 *
 * @param {Uint8Array} prefix
 * @returns {{key: string, range_end: string}}
 */
export function starting(prefix) {
  return { key: encode(prefix.length > 0 ? prefix : "\0"), range_end: encode(after(prefix)) };
}
