/** What surrounds every page: navigation, search, the state of the cluster, and the user. */

import { h } from "./dom.js";
import { lacksQuorum } from "./health.js";
import { state } from "./parts.js";
import { currentReport } from "./problems.js";
import { TIME_ZONE, count, hex } from "./text.js";

/** @type {Record<string, string>} outlines on a grid of 16 by 16, by page */
const ICONS = {
  "": "M1.5 8h3l2-5 3 10 2-5h3",
  services: "M2 2h5v5H2zM9 2h5v5H9zM2 9h5v5H2zM9 9h5v5H9z",
  hosts: "M2 2.5h12v8H2zM8 10.5v3M5 13.5h6",
  elections: "M3.5 14.5v-12h9l-2 3 2 3h-9",
  locks: "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2",
  jobs: "M2 3.5h12V14H2zM2 7h12M5 2v3M11 2v3",
  sessions: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM8 5v3l2 2",
  keys: "M5 8a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM7.2 8.8 13.5 2.5M11 5l2 2",
  members: "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.75h1M4.5 11.25h1",
  access: "M8 2a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM2.5 14.5a5.5 4.5 0 0 1 11 0",
};

/**
 * @param {object} about
 * @param {{name: string, title: string}[]} about.pages
 * @param {string} about.current name of the page
 * @param {Health | undefined} about.health
 * @param {boolean} about.isSilent whether no member answers
 * @param {string} about.user
 * @param {(() => void) | false} about.logout false without a login
 * @param {Child} about.search
 * @param {Child} content
 * @returns {Child[]}
 */
export function frame({ pages, current, health, isSilent, user, logout, search }, content) {
  const links = pages.map(({ name, title }) => {
    const icon = h("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: ICONS[name] }));
    return h("a", { href: `#/${name}`, "aria-current": name === current && "page" }, icon, title);
  });
  const source = health && [`Cluster ${hex(health.cluster)}`, `Tenure ${health.version} on ${health.asked?.name ?? "a removed member"}`, `Times in ${TIME_ZONE}`];
  const condition = isSilent ? state("bad", "No connection") : health && clusterState(health);
  return [
    h("a", { class: "brand", href: "#/", "aria-hidden": "true", tabindex: -1 }, h("img", { src: "icon.svg", alt: "" }), "Tenure"),
    h(
      "header",
      {},
      search,
      condition && h("a", { class: "pill", href: "#/" }, condition),
      user && h("span", { class: "account" }, h("span", {}, user), logout && h("button", { type: "button", onclick: logout }, "Log out")),
    ),
    h("nav", { class: "pages", "aria-label": "Pages" }, links, h("p", {}, source?.map((line) => h("span", {}, line)))),
    h("main", { id: "main", tabindex: -1 }, content),
  ];
}

/**
 * @param {Health} health
 * @returns {Child}
 */
function clusterState(health) {
  const { isLed, quorum } = health;
  if (!isLed) return state("bad", lacksQuorum(health) ? "No quorum" : "No leader");

  const report = currentReport();
  if (!report) return state(quorum.missing.length > 0 ? "doubtful" : "idle", `${quorum.reachable} of ${quorum.voters} members up`);
  const { problems, incomplete } = report;
  if (problems.length > 0) return state(problems[0].severity === "error" ? "bad" : "doubtful", count(problems.length, "problem"));
  return incomplete.length > 0 ? state("doubtful", "Check incomplete") : state("good", "No problems");
}
