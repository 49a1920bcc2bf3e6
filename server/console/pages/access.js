/** Users and roles, and who may read or write a key. */

import { Failure } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { reload } from "../lib/follow.js";
import { bytes, parsed, shown, text } from "../lib/keys.js";
import { asCommand, table } from "../lib/parts.js";
import { word } from "../lib/text.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../main.js").Context} Context */
/** @typedef {import("../main.js").Page} Page */

/**
 * @typedef {object} Permission
 * @property {string} [permType]
 * @property {string} [key]
 * @property {string} [range_end]
 */

/**
 * @param {Context} context
 * @returns {Page}
 */
export function access({ cluster, redraw, changed }) {
  /** @type {Map<string, string[]>} */
  let users = new Map();
  /** @type {Map<string, Permission[]>} */
  let roles = new Map();
  let isOn = false;
  let asked = "";
  return {
    title: "Access",
    follow: (signal) =>
      reload(cluster, signal, [], async () => {
        const call = (/** @type {string} */ path, body = {}) => cluster.call(`/v3/auth/${path}`, body, signal);
        const status = await call("status");
        const [userList, roleList] = await Promise.all([call("user/list"), call("role/list")]).catch(async (error) => {
          if (!(error instanceof Failure && error.kind === "denied")) throw error;
          // Everybody may see his own roles.
          return [{ users: [cluster.user] }, await call("user/get", { name: cluster.user })];
        });
        /** @type {(names: string[] | undefined, load: (name: string) => Promise<any>) => Promise<Map<string, any>>} */
        const each = async (names = [], load) => new Map(await Promise.all(names.map(async (name) => /** @type {const} */ ([name, await load(name)]))));
        const nextUsers = await each(userList.users, async (name) => (await call("user/get", { name })).roles ?? []);
        roles = await each(roleList.roles, async (role) => (await call("role/get", { role })).perm ?? []);
        users = nextUsers;
        isOn = status.enabled ?? false;
        changed();
      }, 30_000),
    view() {
      const command = asCommand(cluster.address, ["user", "list"], "/v3/auth/user/list");
      if (users.size === 0) {
        return [
          h("p", { class: "summary" }, "Authentication is disabled and no users exist. Every client has full access."),
          h("p", {}, h("code", {}, "tenure auth enable --help"), " explains how to enable authentication."),
          command,
        ];
      }
      const userRows = [...users].map(([name, own]) => h("tr", { key: name }, h("th", { scope: "row" }, name), h("td", {}, own.join(", "))));
      const roleRows = [...roles].map(([name, permissions]) =>
        h("tr", { key: name }, h("th", { scope: "row" }, name), h("td", {}, h("ul", {}, permissions.map((one) => h("li", {}, described(one)))))),
      );
      const oninput = (/** @type {Event} */ event) => {
        asked = /** @type {HTMLInputElement} */ (event.currentTarget).value;
        redraw();
      };
      return [
        h("p", { class: "summary" }, isOn ? "Authentication is enabled." : "Users exist, but authentication is disabled. Every client has full access."),
        h("h2", {}, "Check access to a key"),
        h("label", {}, "Key", h("input", { type: "search", oninput, autocomplete: "off" })),
        asked && h("p", { role: "status" }, ["READ", "WRITE"].map((kind) => `${allowed(users, roles, parsed(asked), kind)} can ${word(kind)} this key. `)),
        h("h2", {}, "Users"),
        table("Users", ["User", "Roles"], userRows),
        h("h2", {}, "Roles"),
        table("Roles", ["Role", "Permissions"], roleRows),
        command,
      ];
    },
  };
}

/** Names for the ranges of the server's own keys. */
const KINDS = { lock: "locks", election: "elections", registry: "services" };

/**
 * Describes a permission as `tenure role show` does: its kind, and the keys.
 *
 * @param {Permission} permission
 * @returns {Child}
 */
function described({ permType = "READ", key, range_end }) {
  const from = shown(bytes(key));
  const to = bytes(range_end);
  const own = /^\/_tenure\/(lock|election|registry)\/([^/]*)(\/?)$/u.exec(text(bytes(key)) ?? "");
  const verb = { READ: "read", WRITE: "write", READWRITE: "read and write" }[permType] ?? word(permType);
  if (own) {
    const kind = KINDS[/** @type {keyof typeof KINDS} */ (own[1])];
    const name = text(parsed(own[2] ?? ""));
    return `${verb} ${kind} ${name}${own[3] ? "" : "*"}`;
  }
  if (to.length === 0) return `${verb} ${from}`;
  if (to.length === 1 && to[0] === 0) return `${verb} all keys starting at ${from || "the first key"}`;
  return `${verb} ${from} to ${shown(to)}`;
}

/**
 * Returns the names of the users that have a permission.
 *
 * @param {Map<string, string[]>} users
 * @param {Map<string, Permission[]>} roles
 * @param {Uint8Array} key
 * @param {string} kind `READ` or `WRITE`
 * @returns {string}
 */
function allowed(users, roles, key, kind) {
  const permits = (/** @type {string} */ role) =>
    role === "root" || (roles.get(role) ?? []).some((one) => (one.permType ?? "READ").includes(kind) && covers(one, key));
  const names = [...users].filter(([, own]) => own.some(permits)).map(([name]) => name);
  return names.length > 0 ? names.join(", ") : "No user";
}

/**
 * @param {Permission} permission
 * @param {Uint8Array} key
 * @returns {boolean}
 */
function covers({ key: from, range_end }, key) {
  const [first, end] = [bytes(from), bytes(range_end)];
  if (end.length === 0) return compare(first, key) === 0;
  return compare(first, key) <= 0 && ((end.length === 1 && end[0] === 0) || compare(key, end) < 0);
}

/**
 * @param {Uint8Array} one
 * @param {Uint8Array} other
 * @returns {number}
 */
function compare(one, other) {
  const at = one.findIndex((byte, place) => byte !== other[place]);
  if (at < 0) return one.length - other.length;
  return at >= other.length ? 1 : (one[at] ?? 0) - (other[at] ?? 0);
}
