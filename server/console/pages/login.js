/** What stands in place of a page that needs a login, or more permissions. */

import { h } from "../lib/dom.js";
import { address } from "../lib/parts.js";
import { messageOf } from "../lib/text.js";

/**
 * @param {Cluster} cluster
 * @param {import("../lib/task.js").Task} task
 * @param {string} reason why a login is required
 * @param {() => void} open is called after a successful login
 * @returns {Child}
 */
export function loginForm(cluster, task, reason, open) {
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const form = new FormData(/** @type {HTMLFormElement} */ (event.currentTarget));
    const login = (/** @type {{signal: AbortSignal}} */ { signal }) => cluster.login(String(form.get("name")), String(form.get("password")), signal).then(open);
    void task.run(login, (error) => `Cannot log in: ${messageOf(error)}.`);
  };
  return h(
    "form",
    { key: "login", class: "card login", onsubmit },
    h("h1", {}, "Log in"),
    h("p", { role: "status" }, reason),
    h("label", {}, "User", h("input", { name: "name", autocomplete: "username", autocapitalize: "off", required: true })),
    h("label", {}, "Password", h("input", { name: "password", type: "password", autocomplete: "current-password" })),
    task.view("Log in", { class: "primary" }),
  );
}

/**
 * @param {Cluster} cluster
 * @param {string} kind of the page
 * @param {string} name
 * @param {boolean} opensByName whether one item of this kind may be readable nevertheless
 * @returns {Child}
 */
export function denied({ user }, kind, name, opensByName) {
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const form = new FormData(/** @type {HTMLFormElement} */ (event.currentTarget));
    location.hash = address(kind, String(form.get("name")));
  };
  return [
    h(
      "p",
      { class: "summary" },
      `${user || "This client"} does not have permission to view ${name || "this page"}. `,
      user && h("a", { href: "#/access" }, `Permissions of ${user}`),
    ),
    opensByName && h("form", { class: "narrow", onsubmit }, h("label", {}, "Name", h("input", { name: "name", required: true })), h("button", {}, "Open")),
  ];
}
