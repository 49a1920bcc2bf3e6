/** Users and roles, and who may read or write a key. */

import { h } from "../lib/dom.js";
import { INTERNAL, after, bytes, encode, legible, parsed } from "../lib/keys.js";
import { Loaded } from "../lib/loaded.js";
import { asCommand, chips, section } from "../lib/parts.js";
import { covers, scopeOf } from "../lib/permissions.js";
import { parameter, setParameters } from "../lib/query.js";
import { Table } from "../lib/table.js";
import { word } from "../lib/text.js";

/**
 * @param {Context} context
 * @returns {Page<{isOn: boolean, users: Map<string, string[]>, roles: Map<string, Permission[]>}>}
 */
export function access({ cluster, permissions, redraw }) {
  let asked = parameter("key");
  /** @type {Table<[string, string[]]>} */
  const userTable = new Table(redraw, {
    name: "Users",
    key: ([name]) => name,
    sortBy: "User",
    none: ["No users. ", h("code", {}, "tenure auth enable --help"), " explains how to enable authentication."],
    columns: [
      { title: "User", class: "name", cell: ([name]) => name, order: ([name]) => name },
      { title: "Roles", class: "wide", cell: ([, own]) => chips(own) },
    ],
  });
  /** @type {Table<[string, Permission[]]>} */
  const roleTable = new Table(redraw, {
    name: "Roles",
    key: ([name]) => name,
    sortBy: "Role",
    columns: [
      { title: "Role", class: "name", cell: ([name]) => name, order: ([name]) => name },
      { title: "Permissions", class: "bare wide", cell: ([name, granted]) => (name === "root" ? "everything" : granted.map((one) => h("div", {}, described(one)))) },
    ],
  });
  return {
    title: "Access",
    async load(signal) {
      const call = (/** @type {string} */ path, body = {}) => cluster.call(`/v3/auth/${path}`, body, signal);
      const { enabled: isOn = false } = await call("status");
      // Every user may read their own roles.
      const [userList, roleList] = await Promise.all(permissions.isRoot ? [call("user/list"), call("role/list")] : [{ users: [cluster.user] }, call("user/get", { name: cluster.user })]);
      /** @type {(names: string[] | undefined, load: (name: string) => Promise<any>) => Promise<Map<string, any>>} */
      const each = async (names = [], load) => new Map(await Promise.all(names.map(async (name) => /** @type {const} */ ([name, await load(name)]))));
      const users = await each(userList.users, async (name) => (await call("user/get", { name })).roles ?? []);
      return { isOn, users, roles: await each(roleList.roles, async (role) => (await call("role/get", { role })).perm ?? []) };
    },
    view({ isOn, users, roles }) {
      const gap = !permissions.isRoot && "Only your own are included.";
      const verdict = (/** @type {"READ" | "WRITE"} */ kind) => {
        if (kind === "WRITE" && asked.startsWith(INTERNAL)) return "Only the server can";
        return permissions.isRoot ? `${allowed(users, roles, parsed(asked), kind)} can` : `You ${permissions.allow(kind, { key: encode(parsed(asked)) }) ? "can" : "cannot"}`;
      };
      const oninput = (/** @type {Event} */ event) => {
        asked = /** @type {HTMLInputElement} */ (event.currentTarget).value;
        redraw();
        setParameters({ key: asked });
      };
      return [
        h("p", { class: "summary" }, isOn ? "Authentication is enabled." : "Authentication is disabled. Every client has full access."),
        section("Users", userTable.view(new Loaded([...users], gap))),
        section("Roles", roleTable.view(new Loaded([...roles], gap))),
        users.size > 0 &&
          section(
            "Check access to a key",
            h("label", { class: "narrow" }, "Key", h("input", { type: "search", value: asked, oninput, autocomplete: "off" })),
            asked && h("p", { role: "status" }, ACCESSES.map((kind) => `${verdict(kind)} ${word(kind)} this key. `)),
          ),
        asCommand(cluster.address, ["user", "list"], "/v3/auth/user/list"),
      ];
    },
  };
}

const ACCESSES = /** @type {const} */ (["READ", "WRITE"]);

/** Names for the ranges of the server's own keys. */
const KINDS = { lock: "locks", election: "elections", registry: "services" };

/**
 * Describes a permission as `tenure role show` does: its kind, and the keys.
 *
 * @param {Permission} permission
 * @returns {Child}
 */
function described({ permType = "READ", key, range_end }) {
  const verb = { READ: "read", WRITE: "write", READWRITE: "read and write" }[permType] ?? word(permType);
  const scope = scopeOf({ key, range_end });
  if (scope) return `${verb} ${KINDS[/** @type {keyof typeof KINDS} */ (scope.kind)]} ${scope.name}${scope.isPrefix ? "*" : ""}`;

  const from = legible(bytes(key));
  if (!range_end) return `${verb} ${from}`;
  if (range_end === "AA==") return key && key !== "AA==" ? `${verb} all keys starting at ${from}` : `${verb} all keys`;
  return range_end === encode(after(bytes(key))) ? `${verb} ${from}*` : `${verb} ${from} to ${legible(bytes(range_end))} (exclusive)`;
}

/**
 * Returns the names of the users that have a permission.
 *
 * @param {Map<string, string[]>} users
 * @param {Map<string, Permission[]>} roles
 * @param {Uint8Array} key
 * @param {"READ" | "WRITE"} kind
 * @returns {string}
 */
function allowed(users, roles, key, kind) {
  const isPermitted = (/** @type {string[]} */ own) =>
    own.includes("root") || covers(own.flatMap((role) => roles.get(role) ?? []), kind, { key: encode(key) });
  const names = [...users].filter(([, own]) => isPermitted(own)).map(([name]) => name);
  return names.length > 0 ? names.join(", ") : "No user";
}
