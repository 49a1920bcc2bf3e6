/** Keys as a tree by `/`. A name that ends with `/` is a folder, and can be a key too. */

import { h } from "../lib/dom.js";
import { Editor } from "../lib/editor.js";
import { after, bytes, encode, legible, parsed, starting, text } from "../lib/keys.js";
import { Loaded } from "../lib/loaded.js";
import { asCommand, link, time } from "../lib/parts.js";
import { Table } from "../lib/table.js";
import { count, size } from "../lib/text.js";
import { keyPart } from "./key.js";

/** Keys in one answer. */
const PAGE = 500;
/** Entries of a folder that are loaded at first, and more with each request. */
const ENTRIES = 2_000;
/** Values in one request, and bytes after which one load fetches no more of them. */
const PREVIEWS_PER_REQUEST = 8;
const PREVIEW_BYTES_MAX = 1 << 20;
const PREVIEW_LENGTH = 100;
/** Revisions whose times one request can ask for. */
const TIMES_MAX = 800;
const SLASH = 0x2f;

/**
 * @typedef {object} Entry
 * @property {Uint8Array} key of a folder: what all of its keys begin with
 * @property {number} keys number of keys that were seen; 0: it is no folder
 * @property {boolean} isCut there may be more keys
 * @property {number} revision of the latest change that was seen
 */

/**
 * @param {Context} context
 * @param {string} typed a key, or a folder if it is empty or ends with `/`
 * @returns {Page<void>} its parts keep their own data
 */
export function keys(context, typed) {
  const { cluster, permissions } = context;
  const key = parsed(typed);
  const name = legible(key);
  const isFolder = name === "" || name.endsWith("/");
  const range = isFolder ? starting(key) : { key: encode(key) };
  // A shell cannot pass every byte.
  const isText = text(key) !== undefined;
  const command = ["get", ...(isFolder ? ["--prefix"] : []), ...(isText ? [] : ["--hex"])];
  const argument = text(key) ?? Array.from(key, (byte) => byte.toString(16).padStart(2, "0")).join("");
  const single = keyPart(context, name, isFolder);
  const folder = isFolder ? folderPart(context, name) : undefined;
  return {
    title: name || "Keys",
    path: name !== "" && path(name),
    worksWithoutLeader: true,
    watches: permissions.readable(range),
    async load(signal) {
      await folder?.load(signal);
      if (!isFolder || (name !== "" && permissions.allow("READ", { key: encode(key) }))) await single.load(signal);
    },
    view: () => [single.view(), folder?.view(), asCommand(cluster.address, command, "/v3/kv/range", range, argument)],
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
  const links = folders.map((folder, at) => link("keys", folders.slice(0, at + 1).join(""), folder));
  return [h("a", { href: "#/keys" }, "All keys"), links.length > 0 && " › ", links];
}

/**
 * @param {Context} context
 * @param {string} name
 */
function folderPart(context, name) {
  const { cluster, permissions, redraw, refresh } = context;
  const folder = parsed(name);
  const editor = new Editor(context, name, true);
  /** @type {Entry[]} */
  let entries = [];
  let isCut = false;
  let limit = ENTRIES;
  /** @type {Map<string, string>} the start of each value, by key and revision */
  let previews = new Map();
  /** @type {Map<number, number | undefined>} by revision */
  let times = new Map();

  const nameOf = (/** @type {Entry} */ { key }) => legible(key.subarray(folder.length));
  /** @type {Table<Entry>} */
  const table = new Table(redraw, {
    name: "Keys",
    key: ({ key }) => encode(key),
    none: "No keys below this prefix.",
    sortBy: "Key",
    filter: { label: "Filter this folder", text: nameOf },
    columns: [
      { title: "Key", class: "name", cell: (entry) => link("keys", legible(entry.key), nameOf(entry)), order: (entry) => `${entry.keys ? 0 : 1} ${nameOf(entry)}` },
      {
        title: "Value",
        class: "bare wide preview",
        cell: (entry) => (entry.keys ? h("span", { class: "quiet" }, entry.isCut && "at least ", count(entry.keys, "key")) : preview(previews.get(versionOf(entry)))),
      },
      { title: "Modified", class: "tight", cell: ({ revision, isCut }) => !isCut && time(times.get(revision), `revision ${revision}`), order: ({ revision }) => revision },
    ],
  });

  return {
    /** @param {AbortSignal} signal */
    async load(signal) {
      ({ entries, isCut } = await loadEntries(context, folder, limit, signal));
      const visible = table.visible(entries);
      const revisions = visible.slice(0, TIMES_MAX).map(({ revision }) => revision);
      const applied = await cluster.times(revisions, signal);
      times = new Map(revisions.map((revision, index) => [revision, applied[index]]));
      previews = await loadPreviews(cluster, visible.filter((entry) => entry.keys === 0), previews, signal);
    },
    view() {
      const more = () => {
        limit += ENTRIES;
        refresh();
      };
      const create = permissions.creatable(starting(folder)) && editor.button();
      const gaps = [permissions.gap(starting(folder)), isCut && `Only the first ${count(entries.length, "entry", "entries")} are loaded.`];
      return [editor.form(), table.view(new Loaded(entries, ...gaps), create), isCut && h("button", { type: "button", onclick: more }, "Load more")];
    },
  };
}

/** @param {string | undefined} start of a value */
function preview(start) {
  return start?.trim() ? h("code", {}, start) : h("span", { class: "quiet" }, start === undefined ? "not loaded yet" : start ? "(white space)" : "(empty)");
}

/**
 * Loads the readable part of a folder. Skips the rest of each folder in it, however many keys that has.
 *
 * @param {Context} context
 * @param {Uint8Array} folder
 * @param {number} limit
 * @param {AbortSignal} signal
 * @returns {Promise<{entries: Entry[], isCut: boolean}>}
 */
async function loadEntries({ cluster, permissions }, folder, limit, signal) {
  /** @type {Entry[]} */
  const entries = [];
  for (const range of permissions.readable(starting(folder))) {
    const request = { ...range, limit: PAGE, keys_only: true, serializable: cluster.isLeaderless };
    for (;;) {
      const { kvs = [], more } = await cluster.call("/v3/kv/range", request, signal);
      for (const record of kvs) add(entries, folder, record);
      const last = entries.at(-1);
      if (!more || !last) break;

      last.isCut = last.keys > 0;
      if (entries.length >= limit) return { entries, isCut: true };
      const next = { key: encode(last.keys > 0 ? after(last.key) : Uint8Array.from([...last.key, 0])), range_end: range.range_end };
      if (permissions.readable(next).length === 0) break;
      request.key = next.key;
    }
  }
  return { entries, isCut: false };
}

/**
 * Adds a key to a folder's entries. Keys must be added in order.
 *
 * @param {Entry[]} entries
 * @param {Uint8Array} folder
 * @param {any} record
 */
function add(entries, folder, record) {
  const key = bytes(record.key);
  if (key.length === folder.length) return;
  const revision = Number(record.mod_revision);
  const slash = key.indexOf(SLASH, folder.length);
  const last = entries.at(-1);

  if (slash < 0) {
    entries.push({ key, keys: 0, isCut: false, revision });
  } else if (last?.keys && last.key.length === slash + 1 && last.key.every((byte, at) => byte === key[at])) {
    last.keys++;
    last.revision = Math.max(last.revision, revision);
  } else {
    entries.push({ key: key.subarray(0, slash + 1), keys: 1, isCut: false, revision });
  }
}

/** @param {{key: Uint8Array, revision: number}} entry */
function versionOf({ key, revision }) {
  return `${revision} ${encode(key)}`;
}

/**
 * Loads the start of the values that are not known yet. Large values take several calls of this function.
 *
 * @param {Cluster} cluster
 * @param {Entry[]} entries
 * @param {Map<string, string>} known
 * @param {AbortSignal} signal
 * @returns {Promise<Map<string, string>>}
 */
async function loadPreviews(cluster, entries, known, signal) {
  const wanted = new Set(entries.map(versionOf));
  const previews = new Map([...known].filter(([version]) => wanted.has(version)));
  const missing = entries.filter((entry) => !previews.has(versionOf(entry)));

  for (let loaded = 0; missing.length > 0 && loaded < PREVIEW_BYTES_MAX; ) {
    const success = missing.splice(0, PREVIEWS_PER_REQUEST).map(({ key }) => ({ request_range: { key: encode(key), serializable: true } }));
    const { responses = [] } = await cluster.call("/v3/kv/txn", { success }, signal).catch(() => ({}));
    if (responses.length === 0) break;
    for (const record of responses.flatMap((/** @type {any} */ response) => response.response_range.kvs ?? [])) {
      const value = bytes(record.value);
      const preview = text(value)?.slice(0, PREVIEW_LENGTH) ?? `(${size(value.length)}, not text)`;
      previews.set(versionOf({ key: bytes(record.key), revision: record.mod_revision }), preview);
      loaded += value.length;
    }
  }
  return previews;
}
