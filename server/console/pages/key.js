/** One key with its value, its editor and its earlier versions. */

import { h } from "../lib/dom.js";
import { editable } from "../lib/editable.js";
import { Editor, changes } from "../lib/editor.js";
import { INTERNAL, bytes, encode, legible, parsed, text } from "../lib/keys.js";
import { empty, facts, link, section, time } from "../lib/parts.js";
import { hex, messageOf, size } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */

/** Bytes of a value that is no text that are shown. */
const BYTES_MAX = 1_024;

/**
 * @param {Context} context
 * @param {string} name
 * @param {boolean} isFolder whether the page is mainly that of a folder, so that a missing key is normal
 */
export function keyPart(context, name, isFolder) {
  const { cluster, actions, permissions, redraw } = context;
  const key = parsed(name);
  const isInternal = name.startsWith(INTERNAL);
  const editor = new Editor(context, name, false);
  /** @type {{record: any, size: number, shown: string, author?: string, type?: string} | undefined} */
  let current;
  /** @type {{mod_revision: string} | undefined} the deletion of a missing key, as a version without a value */
  let deletion;
  let modified = 0;
  /** @type {{record: any, changes: Child, newer: string}[]} */
  let earlier = [];
  /** Why there is no further earlier version. */
  let end = "";

  /** @type {(record: any, signal?: AbortSignal) => Promise<{type?: string, value?: unknown}>} */
  const decoded = async (record, signal) => (isInternal && record.key ? (await cluster.call("/ui/decode", { records: [record] }, signal)).records[0] : {});

  const oldest = () => earlier.at(-1)?.record ?? current?.record ?? deletion;
  const loadEarlier = async () => {
    const newer = oldest();
    try {
      const revision = String(BigInt(newer.mod_revision) - 1n);
      const { kvs: [record] = [] } = await cluster.call("/v3/kv/range", { key: encode(key), revision, serializable: true });
      if (record) {
        const [before = "", after = ""] = await Promise.all([record, newer].map(async (one) => comparable(one, await decoded(one))));
        if (newer === oldest()) earlier = [...earlier, { record, changes: changes(before, after), newer: newer.mod_revision }];
      } else {
        end = "The key did not exist before this version.";
      }
    } catch (error) {
      end = messageOf(error).includes("compacted") ? "Earlier versions have been compacted." : messageOf(error);
    }
    redraw();
  };

  return {
    exists: () => current !== undefined,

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
      const history = section(
        "History",
        earlier.map((version) => [h("h3", {}, `From revision ${version.record.mod_revision} to ${version.newer}`), version.changes]),
        end ? h("p", { class: "quiet" }, end) : h("p", {}, h("button", { type: "button", onclick: loadEarlier }, "Show an earlier version")),
      );
      if (!current) {
        const missing = empty("Key not found. ", deletion && `It was deleted at revision ${deletion.mod_revision}. `, link("keys", `${name}/`, "Open it as a folder"), ".");
        // A draft outlasts its key.
        return [!isFolder && missing, editor.form(), deletion && history];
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
          ["Lease", record.lease && link("sessions", hex(record.lease))],
          ["Size", size(current.size)],
        ]),
        type && h("p", {}, `Internal value of type ${type}. Only the server can write it.`),
        editor.form() ?? [
          h("pre", { class: "value", tabindex: 0 }, current.shown || "(empty)"),
          isWritable && h("div", { key: "buttons" }, editor.button(record), actions.button("key", deleting(context, key, record))),
          actions.form("key"),
        ],
        history,
      ];
    },
  };
}

/**
 * Returns a version as text in which a difference is easy to see.
 *
 * @param {any} record
 * @param {{type?: string, value?: unknown}} decoded
 * @returns {string}
 */
function comparable(record, { type, value }) {
  return type ? JSON.stringify(value, null, 2) : indented(editable(bytes(record.value)).text);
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
 * @param {Context} context
 * @param {Uint8Array} key
 * @param {any} record
 * @returns {import("../lib/actions.js").Action}
 */
function deleting({ cluster }, key, record) {
  return {
    label: "Delete",
    isPermitted: true,
    isDestructive: true,
    says: `Deletes ${legible(key)} unless it is modified concurrently. Its value stays readable until history is compacted.`,
    run: async () => {
      const compare = [{ key: encode(key), target: "MOD", mod_revision: record.mod_revision }];
      const { succeeded } = await cluster.call("/v3/kv/txn", { compare, success: [{ request_delete_range: { key: encode(key) } }] });
      if (!succeeded) throw new Error(`${legible(key)} was modified concurrently. No changes were made; review it and retry.`);
      return `${legible(key)} was deleted.`;
    },
  };
}
