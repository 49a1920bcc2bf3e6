/** Starts the console: finds the page that the address names, keeps it up to date, and draws it. */

import { Actions } from "./lib/actions.js";
import { Cluster, Failure } from "./lib/cluster.js";
import { draw, h } from "./lib/dom.js";
import { Drafts } from "./lib/drafts.js";
import { draftReminder } from "./lib/editor.js";
import { reload, sleep } from "./lib/follow.js";
import { frame } from "./lib/frame.js";
import { healthOf, outage } from "./lib/health.js";
import { handleShortcut, keepingFocus } from "./lib/keyboard.js";
import { legible, parsed } from "./lib/keys.js";
import { setOutdated } from "./lib/loaded.js";
import { link, listed, time, unbroken } from "./lib/parts.js";
import { Permissions } from "./lib/permissions.js";
import { followProblems, forgetProblems, observeProblems, problemsOf } from "./lib/problems.js";
import { place } from "./lib/query.js";
import { SearchField } from "./lib/search.js";
import { Task } from "./lib/task.js";
import { messageOf, setClock, stopClock } from "./lib/text.js";
import { access } from "./pages/access.js";
import { election, elections } from "./pages/elections.js";
import { loadResults, search } from "./pages/find.js";
import { host, hosts } from "./pages/hosts.js";
import { problemRow } from "./pages/issues.js";
import { jobs } from "./pages/jobs.js";
import { keys } from "./pages/keys.js";
import { lock, locks } from "./pages/locks.js";
import { denied, loginForm } from "./pages/login.js";
import { members } from "./pages/members.js";
import { overview } from "./pages/overview.js";
import { service, services } from "./pages/services.js";
import { session, sessions } from "./pages/sessions.js";

/**
 * What pages work with.
 *
 * @typedef {object} Context
 * @property {Cluster} cluster
 * @property {Actions} actions
 * @property {Permissions} permissions
 * @property {Drafts} drafts
 * @property {() => Health | undefined} health undefined before the first response
 * @property {() => void} redraw draws at once, after something that the reader did
 * @property {() => void} refresh loads the page's data again at once
 */

/**
 * A page. Its `view` is called only with what its `load` has returned.
 *
 * @template T
 * @typedef {object} Page
 * @property {string} title
 * @property {Child} [path] links to the pages above it
 * @property {boolean} [worksWithoutLeader]
 * @property {object[]} [watches] ranges of keys whose changes cause a load
 * @property {number} [every] milliseconds between two loads without such a change
 * @property {(signal: AbortSignal) => Promise<T>} load
 * @property {(data: T) => Child} view
 */

/** @typedef {(context: Context, name: string) => Page<any>} Opener */

/** @type {Map<string, {title?: string, all: Opener, one?: Opener, stored?: string}>} `stored`: the folder of its internal keys */
const PAGES = new Map([
  ["", { title: "Overview", all: overview }],
  ["services", { title: "Services", all: services, one: service }],
  ["hosts", { title: "Hosts", all: hosts, one: host }],
  ["elections", { title: "Elections", all: elections, one: election, stored: "election" }],
  ["locks", { title: "Locks", all: locks, one: lock, stored: "lock" }],
  ["jobs", { title: "Jobs", all: jobs, one: (own, name) => lock(own, name, true) }],
  ["sessions", { title: "Sessions", all: sessions, one: session, stored: "session" }],
  ["keys", { title: "Keys", all: keys, one: keys }],
  ["members", { title: "Members", all: members }],
  ["access", { title: "Access", all: access }],
  ["search", { all: search }],
]);

/** The shortest time between two drawings of changes, in milliseconds. */
const DRAW_PAUSE = 300;
/** Time until a request is repeated after a member did not answer, and after it refused, in milliseconds. */
const RETRY_PAUSE = 500;
const REFUSAL_PAUSE = 5_000;
/** Interval of requests for the member's status, in milliseconds. They also notice a member that hangs. */
const STATUS_PAUSE = 2_000;

const root = /** @type {HTMLElement} */ (document.getElementById("console"));
// The API is beside `/ui/`, also below a proxy's path prefix.
const cluster = new Cluster(new URL("..", location.href).href.replace(/\/$/u, ""));
const actions = new Actions(cluster, redraw, load);
const login = new Task({ cluster, redraw });
const permissions = new Permissions();
const drafts = new Drafts(cluster);
const searchField = new SearchField(redraw, (signal) => loadResults(context, signal));

/** @type {Context} */
let context;
/** The address at which the page was opened. Its filters change the current one. */
let openedAt = "";
/** @type {Page<any>} */
let page;
/** @type {unknown} what the page has loaded */
let data;
/** @type {"loading" | "loaded" | "denied" | "login"} */
let phase = "loading";
/** @type {Health | undefined} */
let health;
/** Whether a member has answered since the tab became visible. */
let isContacted = false;
/** Why no member answers, and why the page is not up to date; empty if all is well. */
let silence = "";
let trouble = "";
/** When the asked member last had a leader, and when the page's state was last confirmed. */
let ledAt = 0;
let confirmedAt = 0;
/** Whether the page has not been loaded again since it stopped following the cluster. */
let isOld = false;
let settings = { actions: false, hint: "" };
/** The member's latest statement of the user and its permissions, as JSON. */
let identity = "";
/** Why the user must log in. */
let loginReason = "";
let following = new AbortController();
let polling = new AbortController();
let nextDrawing = 0;

function redraw() {
  clearTimeout(nextDrawing);
  nextDrawing = 0;

  isOld ||= Boolean(silence || trouble) || cluster.isLeaderless;
  stopClock(isOld && phase === "loaded" ? confirmedAt : undefined);
  setOutdated(isOld);
  actions.beginDrawing(settings.actions && !isOld);

  const pages = [...PAGES].flatMap(([name, { title }]) => (title ? [{ name, title }] : []));
  const main = [banners(), phase === "login" ? loginForm(cluster, login, loginReason, restart) : content()];
  const about = { pages, current: place().kind, health, isSilent: silence !== "", user: cluster.user, logout: cluster.hasLogin && logout, search: searchField.view() };
  keepingFocus(() => draw(root, frame(about, main)));
  document.title = `${cluster.isLeaderless ? "No leader – " : ""}${phase === "login" ? "Log in" : page.title} – Tenure`;
}

/** @param {AbortSignal} signal */
async function load(signal) {
  const opened = page;
  const loaded = await opened.load(signal);
  if (signal.aborted || page !== opened || phase === "login") return;

  data = loaded;
  const isFirst = phase !== "loaded";
  phase = "loaded";
  trouble = "";
  isOld = false;
  confirmedAt = ledAt;
  if (isFirst) redraw();
  else nextDrawing ||= setTimeout(redraw, DRAW_PAUSE);
}

/** Returns whether the page has stopped changing. Without a leader, some pages still follow what the member knows. */
function isFrozen() {
  return isOld && (Boolean(silence) || !cluster.isLeaderless || !page.worksWithoutLeader);
}

/** @returns {Child} */
function banners() {
  const problem = silence || trouble || (phase === "loaded" && isFrozen() && (cluster.isLeaderless ? "This page cannot be updated without a leader." : "This page is being loaded again."));
  const age = phase === "loaded" && [" It shows the state of ", time(confirmedAt), "."];
  const elsewhere = (/** @type {string} */ address) => h("a", { href: `${address}/ui/${location.hash}` }, address);
  const alternatives = silence && cluster.alternatives.length > 0 && [" If the member that served this page was removed, the others refuse it. Open ", listed(cluster.alternatives, elsewhere), "."];
  return [
    !silence && health && !health.isLed && outage(health),
    // A stalled disk can keep the page itself from loading.
    health?.isLed && health.impairment && h("p", { key: "fault", role: "alert", class: "banner bad" }, `${health.asked?.name} reports that ${health.impairment}.`),
    problem && h("p", { key: "trouble", role: "alert", class: "banner" }, problem, age, alternatives),
  ];
}

/** @returns {Child} */
function content() {
  const { kind, name } = place();
  const { title, one } = PAGES.get(kind) ?? {};
  const path = page.path ?? (name && one && h("a", { href: `#/${kind}` }, title));
  const problems = problemsOf(kind.slice(0, -1), name).map((problem) => problemRow(context, problem));
  const body = phase === "loaded" ? page.view(data) : phase === "denied" ? denied(cluster, kind, name, Boolean(one)) : waiting();
  return [
    draftReminder(drafts, kind === "keys" ? legible(parsed(name)) : undefined),
    path && h("nav", { key: "path", class: "path", "aria-label": "Path" }, path),
    h("h1", {}, unbroken(page.title)),
    actions.outcome(),
    problems.length > 0 && h("ul", { key: "problems", class: "card rows issues" }, problems),
    h("div", { key: `page ${openedAt}`, class: isFrozen() && "frozen" }, body),
    settings.hint && h("footer", {}, settings.hint),
  ];
}

/** @returns {Child} what stands in place of a page that has not been loaded */
function waiting() {
  if (!cluster.isLeaderless || page.worksWithoutLeader) return !trouble && !silence && h("p", { class: "quiet" }, "Loading…");
  const { stored } = PAGES.get(place().kind) ?? {};
  const keysLink = stored && !cluster.isWaiting && [" Until then, you can read ", link("keys", `/_tenure/${stored}/`, "its stored keys"), "."];
  return h("p", {}, "This page needs a leader, and appears as soon as there is one.", keysLink);
}

/** Opens the page that the address names, and follows it until another one is opened. */
function open() {
  const { kind, name } = place();
  const { all, one } = PAGES.get(kind) ?? {};
  context = { cluster, actions, permissions, drafts, redraw, refresh, health: () => health };
  page = name && one ? one(context, name) : all ? all(context, name) : search(context, name, true);

  observeProblems([]);
  openedAt = location.hash;
  if (phase !== "login") phase = "loading";
  refresh();
  actions.close();
}

/** Follows the page from the start, if that is possible now. */
function refresh() {
  following.abort();
  following = new AbortController();
  trouble = "";
  if (isContacted && phase !== "login") void follow(following.signal);
}

function logout() {
  if (drafts.hasUnsaved && !confirm("Log out and discard your unsaved changes?")) return;
  drafts.discard(() => true);
  cluster.logout().catch((/** @type {Error} */ failure) => {
    loginReason = `This tab has forgotten your login, but its token may stay valid until it expires: ${failure.message}`;
    redraw();
  });
  restart();
}

/** Starts again after a login or a logout. */
function restart() {
  identity = "";
  followVisibility();
  reopen("loading");
}

/**
 * Drops all that was loaded with the former permissions.
 *
 * @param {"loading" | "login"} next
 */
function reopen(next) {
  phase = next;
  forgetProblems();
  open();
  searchField.close();
}

/**
 * Follows the member's statement of who the user is and what it may do.
 *
 * @param {{user?: string, permissions?: Permission[], operator?: boolean, refusal?: string}} caller
 */
function identify(caller) {
  const { user = "", refusal } = caller;
  // The end of a login stays the reason, although its token is dropped.
  if (!refusal || !loginReason || cluster.hasLogin) loginReason = refusal ?? "";
  if (!user) cluster.forgetLogin();
  if (JSON.stringify(caller) === identity) return;

  identity = JSON.stringify(caller);
  cluster.user = user;
  permissions.granted = caller.permissions;
  permissions.isOperator = Boolean(caller.operator);
  if (!refusal || phase !== "login") reopen(refusal ? "login" : "loading");
}

/**
 * Keeps the page up to date, with another member if one fails.
 *
 * @param {AbortSignal} end
 */
async function follow(end) {
  while (!end.aborted) {
    const attempt = new AbortController();
    const signal = AbortSignal.any([end, attempt.signal]);
    const address = cluster.address;
    let pause = REFUSAL_PAUSE;
    try {
      await followProblems(cluster, signal);
      if (cluster.isLeaderless && !page.worksWithoutLeader) return redraw();
      await reload(cluster, signal, page.watches ?? [], () => load(signal), page.every);
    } catch (error) {
      if (end.aborted) return;
      const kind = error instanceof Failure ? error.kind : "refused";
      trouble = kind === "refused" ? `Cannot load this page: ${messageOf(error).replace(/\.$/u, "")}.` : "";
      if (kind === "away") {
        trouble = `${address} cannot serve this page (${messageOf(error)}); retrying.`;
        cluster.moveOn(address);
        pause = RETRY_PAUSE;
      }
      if (kind === "denied") phase = kind;
      if (kind === "login") {
        // The member's next statement gives the reason.
        identity = "";
        return reopen("login");
      }
      redraw();
    } finally {
      attempt.abort();
    }
    await sleep(pause, end);
  }
}

/**
 * Follows the state of the cluster and the user, and restarts the page when the member or its leader comes or goes.
 *
 * @param {AbortSignal} signal
 */
async function followStatus(signal) {
  while (!signal.aborted) {
    const address = cluster.address;
    try {
      const [status, latest] = await Promise.all(["status", "settings"].map((name) => cluster.document(name, signal)));
      if (!status) throw new Error("it serves no console");
      settings = latest;
      cluster.know(latest.members);
      // A member that waits may not know its users yet.
      if (latest.caller && status.waiting === undefined) identify(latest.caller);
      if (cluster.needsReload && !actions.isOpen && !drafts.hasUnsaved) return location.reload();

      if (!healthOf(status).isLed && (await moveToLedMember(signal))) {
        refresh();
        continue;
      }
      health = healthOf(status);
      setClock(health.unixMs);
      ledAt = health.leaderlessSince || health.unixMs;

      const isLeaderless = !health.isLed;
      const needsRestart = !isContacted || silence !== "" || isLeaderless !== cluster.isLeaderless;
      cluster.isLeaderless = isLeaderless;
      cluster.isWaiting = health.waiting !== undefined;
      isContacted = true;
      silence = "";
      if (needsRestart) refresh();
    } catch (error) {
      if (signal.aborted) return;
      silence = `This page cannot reach ${address} (${messageOf(error)}); ${cluster.others.length > 0 ? "trying the next member" : "retrying"}.`;
      cluster.moveOn(address);
    }
    redraw();
    await sleep(silence ? RETRY_PAUSE : STATUS_PAUSE, signal);
  }
}

/**
 * Looks for a member that has a leader, because the asked one may only be cut off from the others.
 *
 * @param {AbortSignal} signal
 * @returns {Promise<boolean>} whether one is asked from now on
 */
async function moveToLedMember(signal) {
  const limit = AbortSignal.any([signal, AbortSignal.timeout(STATUS_PAUSE)]);
  const others = cluster.others;
  const statuses = await Promise.all(others.map((address) => cluster.document("status", limit, address).catch(() => undefined)));
  const led = others.find((_, index) => statuses[index] && healthOf(statuses[index]).isLed);
  if (led) cluster.moveTo(led);
  return led !== undefined;
}

/** Sends requests only while the tab is visible. */
function followVisibility() {
  polling.abort();
  following.abort();
  polling = new AbortController();
  isContacted = false;
  if (!document.hidden) void followStatus(polling.signal);
}

addEventListener("hashchange", () => {
  open();
  scrollTo(0, 0);
});
addEventListener("beforeunload", (event) => {
  if (drafts.hasUnsaved) event.preventDefault();
});
document.addEventListener("visibilitychange", followVisibility);
document.addEventListener("keydown", handleShortcut);
// Times that pass by themselves.
setInterval(() => {
  if (!document.hidden && phase === "loaded") redraw();
}, 1_000);
open();
followVisibility();
