/** Shows problems with their remedies, and retires their subjects. */

import { h } from "../lib/dom.js";
import { below } from "../lib/keys.js";
import { link, state, time } from "../lib/parts.js";
import { count } from "../lib/text.js";

/** What the retirement of each kind of subject deletes. */
const RETIRABLE = new Map([
  ["service", "its policy, its failed instances and their settings"],
  ["host", "its failed instances and kept drains"],
  ["election", "its policy and its terms"],
  ["job", "its schedule and the record of its latest run, so the current slot can run again"],
]);

/**
 * Says how many problems there are, and what was not checked.
 *
 * @param {import("../lib/problems.js").Report} report
 * @returns {Child}
 */
export function verdict({ problems, incomplete, checked_unix_ms: checked }) {
  return [
    problems.length > 0 && `${count(problems.length, "problem needs", "problems need")} attention. `,
    incomplete.length > 0 ? `The check is incomplete: ${incomplete.join("; ")}. ` : problems.length === 0 && "No problems found. ",
    checked && h("small", { class: "quiet" }, "As of ", time(checked), "."),
  ];
}

/**
 * @param {Context} context
 * @param {any} problem
 * @returns {Child}
 */
export function problemRow(context, problem) {
  const { code, severity, kind, name, alias, message, remedy, since_unix_ms: since } = problem;
  const subject = `${kind} ${name}`;
  const anchor = kind === "member" ? h("a", { href: "#/members" }, name) : link(`${kind}s`, name);
  const text = message.startsWith(subject) ? [`${capitalize(kind)} `, anchor, message.slice(subject.length)] : capitalize(message);
  const advice = capitalize(remedy).split("`").map((part, index) => (index % 2 === 1 ? h("code", {}, part) : part));
  const button = remedy.includes("`tenure retire ") && context.actions.buttons(`${code} ${name}`, retiring(context, problem));

  return h(
    "li",
    { key: button ? `${code} ${name}` : `${code} ${message}`, title: code },
    severity === "error" ? state("bad", "Error") : state("doubtful", "Warning"),
    " ",
    h("div", {}, text, ". ", since && ["Since ", time(since), ". "], h("small", { class: "quiet" }, advice, ".", alias && ` In alerts: ${alias}.`), context.actions.form(`${code} ${name}`)),
    button,
  );
}

/**
 * @param {Context} context
 * @param {any} problem
 * @returns {Action}
 */
function retiring({ permissions }, { kind, name, since_unix_ms: since = 0 }) {
  return {
    label: "Retire",
    isPermitted: permissions.mayOperate(kind === "host" ? below("registry") : below({ election: "election", service: "registry" }[String(kind)] ?? "lock", { name })),
    isDestructive: true,
    seen: since,
    says: `Use this if the ${kind} ${name} is gone for good. It deletes ${RETIRABLE.get(kind)}.`,
    run: async ({ call }) => {
      const { outcome, deleted } = await (kind === "election" ? call("/v1/elections/delete", { name }) : call("/v1/problems/retire", { [kind]: name }));
      if (kind === "election" ? !deleted : outcome === "IN_USE") throw new Error(`The ${kind} ${name} is still in use. No changes were made.`);
      return `The ${kind} ${name} was retired.`;
    },
  };
}

/** @param {string} text */
function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
