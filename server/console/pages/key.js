/** One key with its value, its editor and its earlier versions. */

import { requireUnchanged } from "../lib/actions.js";
import { h } from "../lib/dom.js";
import { displayed, editable } from "../lib/editable.js";
import { Editor, changes } from "../lib/editor.js";
import { INTERNAL, bytes, encode, legible, parsed, text } from "../lib/keys.js";
import { Loaded } from "../lib/loaded.js";
import { facts, link, section, sessionLink, time } from "../lib/parts.js";
import { Task } from "../lib/task.js";
import { messageOf, size } from "../lib/text.js";

/** Bytes of a value that is no text that are shown. */
const BYTES_MAX = 1_024;

/**
 * @param {Context} context
 * @param {string} name
 * @param {boolean} isFolder whether the page is mainly that of a folder, so that a missing key is normal
 */
export function keyPart(context, name, isFolder) {
  const { cluster, actions, permissions } = context;
  const key = parsed(name);
  const isInternal = name.startsWith(INTERNAL);
  const editor = new Editor(context, name, false);
  const task = new Task(context);
  /** @type {{record: any, size: number, shown: string, author?: string, type?: string} | undefined} */
  let current;
  /** @type {{mod_revision: string} | undefined} the deletion of a missing key, as a version without a value */
  let deletion;
  let modified = 0;
  /** @type {{record: any, whole: string, changes: Child, newer: string}[]} */
  let earlier = [];
  /** Why there is no further earlier version. */
  let end = "";

  /** @type {(record: any, signal?: AbortSignal) => Promise<{type?: string, value?: unknown}>} */
  const decoded = async (record, signal) => (isInternal && record.key ? (await cluster.call("/ui/decode", { records: [record] }, signal)).records[0] : {});

  const oldest = () => earlier.at(-1)?.record ?? current?.record ?? deletion;
  /** @param {Requests} requests */
  const loadEarlier = async (requests) => {
    const newer = oldest();
    const record = await versionBefore(requests, encode(key), newer.mod_revision);
    if (newer !== oldest()) return;
    if (typeof record === "string") return void (end = record);

    const [whole = "", after = ""] = await Promise.all([record, newer].map(async (one) => comparable(one, await decoded(one, requests.signal))));
    earlier = [...earlier, { record, whole, changes: changes(whole, after), newer: newer.mod_revision }];
  };

  return {
    /** @param {AbortSignal} signal */
    async load(signal) {
      const { kvs: [record] = [] } = await cluster.call("/v3/kv/range", { key: encode(key), serializable: cluster.isLeaderless }, signal);
      if (record) [modified = 0] = await cluster.times([record.mod_revision], signal);
      if (record && record.mod_revision === current?.record.mod_revision) return;

      const { changes: [last] = [] } = cluster.isLeaderless ? {} : await cluster.call("/v1/last-changes", { key: encode(key) }, signal);
      if (!record && !current && last?.revision === deletion?.mod_revision) return;

      deletion = last?.deleted ? { mod_revision: last.revision } : undefined;
      const { type, value: fields } = record ? await decoded(record, signal) : {};
      const value = bytes(record?.value);
      current = record && { record, size: value.length, shown: type ? JSON.stringify(fields, null, 2) : readable(value), author: last?.user, type };
      earlier = [];
      end = "";
    },

    /** @returns {Child} */
    view() {
      const onclick = () => void task.run(loadEarlier, (error) => `Cannot load the earlier version: ${messageOf(error)}.`);
      const history = section(
        "History",
        earlier.map(({ record, whole, newer, changes: difference }) => [
          h("h3", {}, record.key ? `From revision ${record.mod_revision} to ${newer}` : `Deleted at revision ${record.mod_revision}, and created again at ${newer}`),
          record.key && [difference, h("details", {}, h("summary", {}, `The whole value at revision ${record.mod_revision}`), h("pre", { tabindex: 0 }, whole))],
        ]),
        end ? h("p", { class: "quiet" }, end) : h("div", {}, task.view("Show an earlier version", { type: "button", onclick })),
      );
      if (!current) {
        const missing = ["Key not found. ", deletion && `It was deleted at revision ${deletion.mod_revision}. `, link("keys", `${name}/`, "Open it as a folder"), "."];
        // A draft outlasts its key.
        return [!isFolder && new Loaded([]).view(String, missing), editor.form(), deletion && history];
      }

      const { record, author, type } = current;
      const isWritable = !isInternal && permissions.allow("WRITE", { key: encode(key) });
      return [
        facts([
          ["Modified", modified > 0 && time(modified)],
          ["Modified by", author],
          ["Modified at revision", record.mod_revision],
          ["Created at revision", record.create_revision],
          ["Version", record.version],
          ["Lease", record.lease && sessionLink(permissions, record.lease)],
          ["Size", size(current.size)],
        ]),
        type && h("p", {}, `Internal value of type ${type}. Only the server can write it.`),
        editor.form() ?? [
          h("pre", { class: "value", tabindex: 0 }, current.shown || "(empty)"),
          isWritable && h("div", { key: "buttons" }, editor.button(record), actions.buttons("key", deleting(key, record))),
          actions.form("key"),
        ],
        history,
      ];
    },
  };
}

/**
 * Returns the version of a key before a revision, or else why there is none. A deletion has only its `mod_revision`.
 *
 * @param {Requests} requests
 * @param {string} key in base64
 * @param {string} revision of a change of the key
 * @returns {Promise<any>}
 */
async function versionBefore({ call, stream }, key, revision) {
  const compacted = "Any earlier version has been compacted.";
  try {
    const { kvs: [record] = [] } = await call("/v3/kv/range", { key, revision: String(BigInt(revision) - 1n), serializable: true });
    if (record) return record;
  } catch (error) {
    if (messageOf(error).includes("compacted")) return compacted;
    throw error;
  }

  // The key was created at this revision. Only its events show whether it had been deleted before.
  for (let start = "1"; ; ) {
    let deletion;
    for await (const { events = [], compact_revision } of stream("/v3/watch", { create_request: { key, start_revision: start } })) {
      if (BigInt(compact_revision ?? 0) > BigInt(revision)) return compacted;
      if (compact_revision) {
        start = compact_revision;
        break;
      }
      for (const { kv } of events) {
        if (kv.mod_revision === revision) return deletion ?? (start === "1" ? "The key did not exist before this version." : compacted);
        deletion = { mod_revision: kv.mod_revision };
      }
    }
  }
}

/**
 * Returns a version as text in which a difference is easy to see.
 *
 * @param {any} record
 * @param {{type?: string, value?: unknown}} decoded
 * @returns {string}
 */
function comparable(record, { type, value }) {
  return type ? JSON.stringify(value, null, 2) : indented(displayed(editable(bytes(record.value)).exact));
}

/**
 * Returns a value as text, and what is no text as numbers.
 *
 * @param {Uint8Array} value
 * @returns {string}
 */
function readable(value) {
  const written = text(value);
  if (written !== undefined) return indented(written);

  const lines = [];
  for (let at = 0; at < Math.min(value.length, BYTES_MAX); at += 16) {
    const line = [...value.subarray(at, at + 16)];
    const digits = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = line.map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${digits.padEnd(49)}${letters}`);
  }
  if (value.length > BYTES_MAX) lines.push(`… ${size(value.length - BYTES_MAX)} more`);
  return lines.join("\n");
}

/**
 * Indents compact JSON. Other text stays as it is, also JSON whose numbers or fields would change by parsing.
 *
 * @param {string} written
 * @returns {string}
 */
function indented(written) {
  try {
    const value = JSON.parse(written);
    return JSON.stringify(value) === written.trimEnd() ? JSON.stringify(value, null, 2) : written;
  } catch {
    return written;
  }
}

/**
 * @param {Uint8Array} key
 * @param {any} record
 * @returns {Action}
 */
function deleting(key, record) {
  return {
    label: "Delete",
    isPermitted: true,
    isDestructive: true,
    seen: record.mod_revision,
    says: `Deletes ${legible(key)}. Its value stays readable until history is compacted.`,
    run: async ({ call }) => {
      const compare = [{ key: encode(key), target: "MOD", mod_revision: record.mod_revision }];
      const { succeeded } = await call("/v3/kv/txn", { compare, success: [{ request_delete_range: { key: encode(key) } }] });
      requireUnchanged(succeeded);
      return `${legible(key)} was deleted.`;
    },
  };
}
