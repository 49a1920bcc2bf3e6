/** Starts the console: finds the page that the address names, keeps it up to date, and draws it. */

import { Actions } from "./lib/actions.js";
import { Cluster, Failure } from "./lib/cluster.js";
import { draw, h } from "./lib/dom.js";
import { sleep } from "./lib/follow.js";
import { clock } from "./lib/text.js";
import { access } from "./pages/access.js";
import { election, elections } from "./pages/elections.js";
import { find } from "./pages/find.js";
import { keys } from "./pages/keys.js";
import { lock, locks } from "./pages/locks.js";
import { members } from "./pages/members.js";
import { overview } from "./pages/overview.js";
import { service, services } from "./pages/services.js";
import { session, sessions } from "./pages/sessions.js";

/** @typedef {import("./lib/dom.js").Child} Child */

/**
 * What pages work with.
 *
 * @typedef {object} Context
 * @property {Cluster} cluster
 * @property {Actions} actions
 * @property {() => void} redraw draws at once, after something that the reader did
 * @property {() => void} changed draws soon, after something that the cluster told
 */

/**
 * A page: `follow` loads what it shows and keeps it up to date until the signal, or until a call fails.
 *
 * @typedef {object} Page
 * @property {string} title
 * @property {(signal: AbortSignal) => Promise<void>} follow
 * @property {() => Child} view
 */

/** @type {Record<string, {title: string, all: (context: Context, name: string) => Page, one?: (context: Context, name: string) => Page}>} */
const PAGES = {
  "": { title: "Overview", all: overview },
  locks: { title: "Locks", all: locks, one: lock },
  elections: { title: "Elections", all: elections, one: election },
  services: { title: "Services", all: services, one: service },
  sessions: { title: "Sessions", all: sessions, one: session },
  keys: { title: "Keys", all: keys, one: keys },
  members: { title: "Members", all: members },
  access: { title: "Access", all: access },
};

/** The shortest time between two drawings of changes, in milliseconds. */
const DRAW_PAUSE = 500;
/** Time until the next member is asked after one has failed, in milliseconds. */
const RETRY_PAUSE = 500;
/** Interval of checks whether the member still answers, in milliseconds. */
const PROBE_PAUSE = 5_000;

const root = /** @type {HTMLElement} */ (document.getElementById("console"));
const cluster = new Cluster(location.origin);
const actions = new Actions(redraw);
/** @type {Context} */
const context = { cluster, actions, redraw, changed };

/** @type {Page} */
let page = { title: "", follow: async () => {}, view: () => undefined };
let isLoaded = false;
/** Why the page is not up to date; empty if it is. */
let trouble = "";
/** When the page was last up to date. */
let upToDate = 0;
let isLoginNeeded = false;
/** Whether the user may not see the page. */
let isDenied = false;
let hint = "";
let ending = new AbortController();
let nextDrawing = 0;

function redraw() {
  clearTimeout(nextDrawing);
  nextDrawing = 0;
  draw(root, [header(), h("main", { id: "main" }, isLoginNeeded ? loginForm() : content())]);
  document.title = `${page.title} – Tenure`;
}

function changed() {
  const isFirst = !isLoaded;
  isLoaded = true;
  isDenied = false;
  trouble = "";
  upToDate = Date.now();
  if (isFirst) redraw();
  else nextDrawing ||= setTimeout(redraw, DRAW_PAUSE);
}

/** @returns {Child} */
function header() {
  const [kind = ""] = place();
  const links = Object.entries(PAGES).map(([name, { title }]) =>
    h("a", { href: `#/${name}`, "aria-current": name === kind && "page" }, title),
  );
  return h("header", {}, h("a", { class: "brand", href: "#/" }, "Tenure"), h("nav", { "aria-label": "Pages" }, links), jump());
}

/**
 * Returns the field that leads to whatever has a name. The key `/` leads to the field.
 *
 * @returns {Child}
 */
function jump() {
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const form = /** @type {HTMLFormElement} */ (event.currentTarget);
    const name = String(new FormData(form).get("name"));
    form.reset();
    /** @type {HTMLInputElement | null} */ (form.querySelector("input"))?.blur();
    if (name) location.hash = `#/find/${encodeURIComponent(name)}`;
  };
  const label = "Go to a lock, an election, a service or a key";
  return h("form", { class: "jump", role: "search", onsubmit }, h("input", { name: "name", "aria-label": label, placeholder: "Go to a name  /" }));
}

/** @returns {Child} */
function content() {
  const banner = trouble && h("p", { role: "alert", class: "banner" }, trouble, upToDate && ` Last updated at ${clock(upToDate)}.`);
  const waiting = !trouble && h("p", { class: "quiet" }, "Loading…");
  const view = isDenied ? denied() : isLoaded ? page.view() : waiting;
  return [banner, h("h1", {}, page.title), actions.outcome(), view, hint && h("footer", {}, hint)];
}

/**
 * Returns what a user sees instead of a page that needs more permissions. One lock or service may be open to him.
 *
 * @returns {Child}
 */
function denied() {
  const [kind = "", name] = place();
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const form = new FormData(/** @type {HTMLFormElement} */ (event.currentTarget));
    location.hash = `#/${kind}/${encodeURIComponent(String(form.get("name")))}`;
  };
  return [
    h("p", { class: "summary" }, `${cluster.user} does not have permission to view ${name || "this page"}. `, h("a", { href: "#/access" }, `Permissions of ${cluster.user}`)),
    PAGES[kind]?.one &&
      h("form", { class: "login", onsubmit }, h("label", {}, "Name", h("input", { name: "name", required: true })), h("button", {}, "Open")),
  ];
}

/** @returns {Child} */
function loginForm() {
  /** @param {SubmitEvent} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    const form = new FormData(/** @type {HTMLFormElement} */ (event.currentTarget));
    try {
      await cluster.login(String(form.get("name")), String(form.get("password")));
      open();
    } catch (error) {
      trouble = error instanceof Error ? error.message : String(error);
      redraw();
    }
  };
  return [
    h("h1", {}, "Log in"),
    h("p", { role: "alert", class: "failed" }, trouble),
    h(
      "form",
      { class: "login", onsubmit },
      h("label", {}, "User", h("input", { name: "name", autocomplete: "username", required: true })),
      h("label", {}, "Password", h("input", { name: "password", type: "password", autocomplete: "current-password" })),
      h("button", {}, "Log in"),
    ),
  ];
}

/** Returns the parts of the address: a kind of page, and a name. */
function place() {
  const [kind = "", ...name] = location.hash.replace(/^#\/?/u, "").split("/");
  const text = name.join("/");
  try {
    return [kind, decodeURIComponent(text)];
  } catch {
    // Somebody has typed a `%` into the address.
    return [kind, text];
  }
}

/** Opens the page that the address names, and follows it until another one is opened. */
function open() {
  ending.abort();
  ending = new AbortController();
  const [kind = "", name = ""] = place();
  const { all, one } = PAGES[kind] ?? { all: find };
  page = name && one ? one(context, name) : all(context, name);
  isLoaded = false;
  isLoginNeeded = false;
  isDenied = false;
  trouble = "";
  actions.close();
  if (!document.hidden) void follow(page, ending.signal);
}

/**
 * Keeps a page up to date, with another member if one fails.
 *
 * @param {Page} followed
 * @param {AbortSignal} end
 */
async function follow(followed, end) {
  while (!end.aborted) {
    let pause = RETRY_PAUSE;
    const attempt = new AbortController();
    const stop = () => attempt.abort();
    end.addEventListener("abort", stop);
    try {
      await prepare(attempt.signal);
      await Promise.race([followed.follow(attempt.signal), probe(attempt.signal)]);
      throw new Failure("the member is shutting down", "away");
    } catch (error) {
      if (end.aborted) return;
      const isAway = error instanceof Failure && error.kind === "away";
      isLoginNeeded = error instanceof Failure && error.kind === "login";
      isDenied = error instanceof Failure && error.kind === "denied";
      const text = error instanceof Error ? error.message : String(error);
      trouble = isLoginNeeded || isDenied ? "" : isAway ? `${cluster.address} is unavailable (${text}); trying the next member.` : `${text}.`;
      if (isAway) cluster.moveOn();
      else pause = PROBE_PAUSE;
      redraw();
      if (isLoginNeeded) return;
    } finally {
      stop();
      end.removeEventListener("abort", stop);
    }
    await sleep(pause, end);
  }
}

/**
 * Learns what this console may do, and the other members' addresses.
 *
 * @param {AbortSignal} signal
 */
async function prepare(signal) {
  const response = await cluster.page("/ui/settings", AbortSignal.any([signal, AbortSignal.timeout(PROBE_PAUSE)]));
  const { actions: isAllowed, hint: text, members: addresses } = await response.json();
  actions.isAllowed = isAllowed;
  hint = text;
  cluster.know(addresses);
}

/**
 * Fails once the member does not answer any more, which an open stream alone would not tell.
 *
 * @param {AbortSignal} signal
 */
async function probe(signal) {
  while (!signal.aborted) {
    await sleep(PROBE_PAUSE, signal);
    await cluster.page("/version", AbortSignal.any([signal, AbortSignal.timeout(PROBE_PAUSE)]));
  }
}

addEventListener("hashchange", () => {
  open();
  redraw();
  scrollTo(0, 0);
});
document.addEventListener("visibilitychange", () => {
  ending.abort();
  ending = new AbortController();
  if (!document.hidden && !isLoginNeeded) void follow(page, ending.signal);
});
document.addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof HTMLInputElement || event.target instanceof HTMLTextAreaElement;
  if (event.key !== "/" || isTyping || event.ctrlKey || event.altKey || event.metaKey) return;
  event.preventDefault();
  /** @type {HTMLInputElement | null} */ (document.querySelector(".jump input"))?.focus();
});
// Times that pass by themselves.
setInterval(() => {
  if (!document.hidden && isLoaded) redraw();
}, 1_000);
open();
redraw();
