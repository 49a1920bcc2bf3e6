/** Keys as a tree by `/`, and one key with its value and its earlier versions. */

import { Failure } from "../lib/cluster.js";
import { difference } from "../lib/difference.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { after, bytes, encode, legible, parsed, shown, text } from "../lib/keys.js";
import { asCommand, facts, link, table } from "../lib/parts.js";
import { hex, size } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {import("../lib/cluster.js").Cluster} Cluster */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/** Keys in one answer. */
const PAGE = 500;
/** Entries of a folder that are shown at first, and more with each request. */
const ENTRIES = 200;
/** Bytes of a value that is no text that are shown. */
const BYTES_MAX = 1_024;
const SLASH = 0x2f;
/** The server's own keys, which only its services write. */
const OWN = "/_tenure/";

/**
 * @typedef {object} Entry
 * @property {Uint8Array} key of a folder: what all of its keys begin with
 * @property {number} keys number of keys that were seen; 0: it is no folder
 * @property {boolean} isCut there may be more keys
 */

/**
 * Loads a folder. Skips the rest of each folder in it, however many keys that has.
 *
 * @param {Cluster} cluster
 * @param {Uint8Array} folder
 * @param {number} limit
 * @param {AbortSignal} signal
 * @returns {Promise<{entries: Entry[], isCut: boolean}>}
 */
async function load(cluster, folder, limit, signal) {
  /** @type {Entry[]} */
  const entries = [];
  let from = folder.length === 0 ? Uint8Array.from([0]) : folder;
  const range_end = encode(folder.length === 0 ? Uint8Array.from([0]) : after(folder));
  while (entries.length < limit) {
    const { kvs = [], more } = await cluster.call("/v3/kv/range", { key: encode(from), range_end, limit: PAGE, keys_only: true }, signal);
    for (const record of kvs) {
      const key = bytes(record.key);
      if (key.length === folder.length) continue;
      const slash = key.indexOf(SLASH, folder.length);
      const last = entries.at(-1);
      if (slash < 0) entries.push({ key, keys: 0, isCut: false });
      else if (last?.keys && last.key.length === slash + 1 && last.key.every((byte, at) => byte === key[at])) last.keys++;
      else entries.push({ key: key.subarray(0, slash + 1), keys: 1, isCut: false });
    }
    const last = entries.at(-1);
    if (!more || !last) return { entries, isCut: false };
    last.isCut = last.keys > 0;
    from = last.keys > 0 ? after(last.key) : Uint8Array.from([...last.key, 0]);
  }
  return { entries, isCut: true };
}

/**
 * @param {Context} context
 * @param {string} name a key, or a folder if it is empty or ends with `/`
 * @returns {Page}
 */
export function keys(context, name) {
  const { cluster, redraw, changed, actions } = context;
  const key = parsed(name);
  const isFolder = name === "" || name.endsWith("/");
  /** @type {Entry[]} */
  let entries = [];
  let isCut = false;
  let limit = ENTRIES;
  /** @type {any} */
  let record;
  let author = "";
  /** @type {any} */
  let decoded;
  /** @type {{revision: string, value: Uint8Array}[]} */
  let earlier = [];
  let end = "";
  const range = isFolder ? { key: encode(name === "" ? Uint8Array.from([0]) : key), range_end: encode(name === "" ? Uint8Array.from([0]) : after(key)) } : { key: encode(key) };
  return {
    title: legible(key) || "Keys",
    follow: (signal) =>
      reload(cluster, signal, [range], async () => {
        if (isFolder) ({ entries, isCut } = await load(cluster, key, limit, signal));
        if (name !== "") {
          const { kvs = [] } = await cluster.call("/v3/kv/range", { key: encode(key) }, signal);
          if (kvs[0]?.mod_revision !== record?.mod_revision) [earlier, end] = [[], ""];
          record = kvs[0];
          const { changes = [] } = record ? await cluster.call("/v1/last-changes", { key: encode(key) }, signal) : {};
          author = changes[0]?.user ?? "";
          if (record && name.startsWith(OWN)) decoded = await (await cluster.call("/ui/decode", { records: [record] }, signal)).records[0];
        }
        changed();
      }),
    view() {
      const more = () => {
        limit += ENTRIES * 5;
        redraw();
      };
      const older = async () => {
        try {
          const revision = String(BigInt(earlier.at(-1)?.revision ?? record.mod_revision) - 1n);
          const { kvs = [] } = await cluster.call("/v3/kv/range", { key: encode(key), revision });
          if (kvs[0]) earlier = [...earlier, { revision: kvs[0].mod_revision, value: bytes(kvs[0].value) }];
          else end = "The key did not exist before this version.";
        } catch (error) {
          if (!(error instanceof Failure)) throw error;
          end = error.message.includes("compacted") ? "Earlier versions have been compacted." : error.message;
        }
        redraw();
      };
      const isOwn = name.startsWith(OWN);
      return [
        path(name),
        record ? [keyView(context, key, record, { author, decoded: isOwn ? decoded : undefined }), versions(record, earlier), end ? h("p", {}, end) : h("button", { type: "button", onclick: older }, "Show an earlier version")] : !isFolder && h("p", { class: "summary" }, "Key not found."),
        isFolder && [
          !isOwn && [actions.button("new", creating(context, name)), actions.form("new")],
          entries.length > 0 ? table("Keys", ["Key", "Nested keys"], entries.map((entry) => row(name, entry))) : !record && h("p", {}, "No keys with this prefix."),
          isCut && h("button", { type: "button", onclick: more }, `Showing ${entries.length}. Show more`),
        ],
        asCommand(cluster.address, ["get", legible(key), ...(isFolder ? ["--prefix"] : [])], "/v3/kv/range", range),
      ];
    },
  };
}

/**
 * Returns links to the folders that a key is in.
 *
 * @param {string} name
 * @returns {Child}
 */
function path(name) {
  const folders = name.split(/(?<=\/)/u).slice(0, -1);
  const links = folders.map((folder, at) => h("li", {}, link("keys", folders.slice(0, at + 1).join(""), legible(parsed(folder)))));
  return h("nav", { "aria-label": "Folders" }, h("ol", { class: "path" }, h("li", {}, h("a", { href: "#/keys" }, "All keys")), links));
}

/**
 * @param {string} folder
 * @param {Entry} entry
 * @returns {Child}
 */
function row(folder, { key, keys, isCut }) {
  const name = shown(key);
  return h(
    "tr",
    { key: name },
    h("th", { scope: "row" }, link("keys", name, legible(parsed(name.slice(folder.length))))),
    h("td", { class: "number" }, keys > 0 ? `${isCut ? "over " : ""}${keys}` : "–"),
  );
}

/**
 * @param {Context} context
 * @param {Uint8Array} key
 * @param {any} record
 * @param {{author: string, decoded: any}} more
 * @returns {Child}
 */
function keyView(context, key, record, { author, decoded }) {
  const { actions } = context;
  const value = bytes(record.value);
  const written = text(value);
  const isOwn = shown(key).startsWith(OWN);
  return [
    facts([
      ["Modified at revision", record.mod_revision],
      ["Modified by", author],
      ["Created at revision", record.create_revision],
      ["Version", record.version],
      ["Lease", record.lease && link("sessions", hex(record.lease))],
      ["Size", size(value.length)],
    ]),
    decoded?.type ? [h("p", {}, `Internal value of type ${decoded.type}. Only the server can write it.`), content(JSON.stringify(decoded.value, null, 2))] : content(readable(value)),
    !isOwn && [
      written !== undefined && isEditable(written) && actions.button("key", editing(context, key, record, written)),
      actions.button("key", deleting(context, key, record)),
      actions.form("key"),
    ],
  ];
}

/**
 * @param {string} value
 * @returns {Child}
 */
function content(value) {
  return h("pre", { class: "value", tabindex: 0 }, value || "(empty)");
}

/**
 * Returns a value as text: JSON with indentation, and what is no text as numbers.
 *
 * @param {Uint8Array} value
 * @returns {string}
 */
function readable(value) {
  const written = text(value);
  if (written === undefined) {
    const rest = value.length > BYTES_MAX ? `\n… ${size(value.length - BYTES_MAX)} more` : "";
    const digits = Array.from(value.subarray(0, BYTES_MAX), (byte) => byte.toString(16).padStart(2, "0"));
    const lines = Array.from({ length: Math.ceil(digits.length / 16) }, (_, line) => digits.slice(line * 16, line * 16 + 16).join(" "));
    return lines.join("\n") + rest;
  }
  if (!/^\s*[[{]/u.test(written)) return written;
  try {
    // Large numbers would lose digits.
    return /\d{16}/u.test(written) ? written : JSON.stringify(JSON.parse(written), null, 2);
  } catch {
    return written;
  }
}

/**
 * @param {any} record
 * @param {{revision: string, value: Uint8Array}[]} earlier
 * @returns {Child}
 */
function versions(record, earlier) {
  const all = [{ revision: record.mod_revision, value: bytes(record.value) }, ...earlier];
  return earlier.map(({ revision, value }, at) => {
    const newer = all[at];
    const lines = difference(readable(value), readable(newer?.value ?? value));
    const marks = { same: "  ", old: "− ", new: "+ " };
    return [
      h("h2", {}, `From revision ${revision} to ${newer?.revision}`),
      h("pre", { class: "value", tabindex: 0 }, lines.map(({ kind, text: line }) => h("span", { class: kind }, `${marks[kind]}${line}\n`))),
    ];
  });
}

/**
 * Returns whether a text comes back from a form as it was: forms keep one kind of line end.
 *
 * @param {string} value
 * @returns {boolean}
 */
function isEditable(value) {
  return !value.includes("\r") || value.split("\r").length === value.split("\r\n").length && value.split("\n").length === value.split("\r\n").length;
}

/**
 * Makes a change if the key still is as the reader saw it.
 *
 * @param {Context} context
 * @param {Uint8Array} key
 * @param {string} revision of the last change; 0: there is no such key
 * @param {object} change
 * @returns {Promise<string>}
 */
async function change({ cluster }, key, revision, change) {
  const compare = [{ key: encode(key), target: "MOD", mod_revision: revision }];
  const { succeeded } = await cluster.call("/v3/kv/txn", { compare, success: [change] });
  return succeeded ? `${legible(key)} was changed.` : `${legible(key)} was modified concurrently. No changes were made; review it and retry.`;
}

/**
 * @param {Context} context
 * @param {Uint8Array} key
 * @param {any} record
 * @param {string} written
 * @returns {Action}
 */
function editing(context, key, record, written) {
  const ends = written.includes("\r\n") ? "\r\n" : "\n";
  return {
    label: "Edit",
    says: "Writes this value unless the key is modified concurrently. The key keeps its lease.",
    fields: [{ name: "value", label: "Value", value: written, lines: true, optional: true }],
    run: ({ value = "" }) => {
      const bytes = encode(value.replace(/\r?\n/gu, ends));
      return change(context, key, record.mod_revision, { request_put: { key: encode(key), value: bytes, ignore_lease: true } });
    },
  };
}

/**
 * @param {Context} context
 * @param {Uint8Array} key
 * @param {any} record
 * @returns {Action}
 */
function deleting(context, key, record) {
  return {
    label: "Delete",
    says: `Deletes ${legible(key)} unless it is modified concurrently. Its value stays readable until history is compacted.`,
    run: () => change(context, key, record.mod_revision, { request_delete_range: { key: encode(key) } }),
  };
}

/**
 * @param {Context} context
 * @param {string} folder
 * @returns {Action}
 */
function creating(context, folder) {
  return {
    label: "New key",
    says: "Creates the key if it does not exist.",
    fields: [
      { name: "name", label: "Key", value: folder },
      { name: "value", label: "Value", lines: true, optional: true },
    ],
    run: ({ name = "", value = "" }) => {
      const key = parsed(name);
      return change(context, key, "0", { request_put: { key: encode(key), value: encode(value.replace(/\r\n/gu, "\n")) } });
    },
  };
}
