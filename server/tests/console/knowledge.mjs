/** Opens every page with less than full knowledge, and tests that none claims more than it has loaded. */

import assert from "node:assert/strict";

import { acquire, call, expire, fault, hex, keepRunning, members, put, register, run, stand, until } from "./cluster.mjs";
import { testInTab } from "./tab.mjs";

/** Sentences that would be false for the subjects of `addSubjects`. */
const DENIALS = /\bNo (services|instance|elections|locks|jobs|run of|session|keys|users|recent|service,|other cand)|Nothing (matches|was recorded)|not found|not registered|is free|\bNone\./u;
const LEAKS = /undefined|\bNaN|\bnull\b|\[object|Invalid Date/u;
/** The fields that name something or hold others. Any other can be missing from a response. */
const REQUIRED = new Set(["name", "id", "service", "key", "code", "kind", "severity", "message", "remedy", "session_id", "member", "leader", "mod_revision", "epoch", "host", "cron"]);

let pages;

/** Gives every page something to show, and returns their paths. */
async function addSubjects(context) {
  keepRunning(context, "job", "serve", "report", "--cron", "@yearly", "--", "true");
  await until(async () => (await call("/v1/jobs/inspect", { name: "report" }).catch(() => ({}))).schedule?.runner_count);
  run("job", "trigger", "report");

  const labels = { host: "dbhost", pid: "7" };
  const session = await stand("db", "first", { labels });
  await stand("db", "second", { labels: { host: "spare" } });
  await expire(await stand("deserted", "last"));
  await acquire("schema", "migration", { labels });
  await acquire("schema", "next", { wait_ms: 1, keep_place: true });
  await call("/v1/sessions/kill", { session: await acquire("delayed", "lost", { delay_s: 3600 }) });
  await register("web", "web-1", { labels: { host: "webhost" }, endpoints: [{ host: "10.0.0.1", port: 80 }] });
  await put("config/colour", "blue");

  const lists = ["", "services", "hosts", "elections", "locks", "jobs", "sessions", "keys", "members", "access"];
  const subjects = ["services/web", "services/web?instance=web-1", "hosts/dbhost", "hosts/webhost", "elections/db", "locks/schema", "locks/delayed", "jobs/report"];
  return [...lists, ...subjects, `sessions/${hex(session)}`, "keys/config%2F", "keys/config%2Fcolour", "search/first", "find/schema"];
}

/** Returns the text of each page, once it has loaded or says why it cannot. */
async function readAll({ context, page, open }) {
  pages ??= await addSubjects(context);
  const texts = new Map();
  for (const path of pages) {
    // The page's own listener runs first, and draws its new heading.
    await page.evaluate((hash) => location.hash === hash || new Promise((resolve) => {
      addEventListener("hashchange", () => resolve(), { once: true });
      location.hash = hash;
    }), `#/${path}`).catch(() => open(path));
    await page.locator("main h1").waitFor();
    await page.getByText("Loading…").waitFor({ state: "detached" });
    texts.set(path, await page.locator("#console").innerText());
  }
  return texts;
}

function assertNone(texts, pattern) {
  assert.deepEqual([...texts].flatMap(([path, text]) => text.split("\n").filter((line) => pattern.test(line)).map((line) => `${path}: ${line}`)), []);
}

function withoutOptionalFields(value) {
  if (Array.isArray(value)) return value.map(withoutOptionalFields);
  if (typeof value !== "object") return value;
  const kept = Object.entries(value).filter(([name, field]) => REQUIRED.has(name) || typeof field === "object");
  return Object.fromEntries(kept.map(([name, field]) => [name, withoutOptionalFields(field)]));
}

testInTab("no page prints a missing field", async (tab) => {
  await tab.page.route(/\/(v1\/|v3\/kv\/|ui\/status)/u, async (route) => {
    const response = await route.fetch();
    await route.fulfill({ response, json: withoutOptionalFields(await response.json()) });
  });
  await tab.open("access");
  const texts = await readAll(tab);
  await tab.page.unrouteAll({ behavior: "ignoreErrors" });
  assertNone(texts, LEAKS);
  assertNone(texts, /Cannot load/u);
});

testInTab("no page denies what it cannot load without a quorum", async (tab) => {
  pages ??= await addSubjects(tab.context);
  for (const number of ["1", "2"]) fault("kill", number);
  tab.context.after(() => fault("start", "all"));
  await tab.open("access");
  await tab.appears("No quorum:");

  const texts = await readAll(tab);
  assertNone(texts, DENIALS);
  assertNone(texts, LEAKS);
  assert.match(texts.get("hosts/dbhost"), /Elections cannot be shown without a leader/u);
  assert.match(texts.get(""), /The history is not available/u);

  await tab.page.getByRole("combobox").fill("schema");
  await tab.page.locator(".jump").getByText("Locks cannot be shown without a leader.").waitFor();
});

testInTab("a member that restarts without a quorum serves every page", async (tab) => {
  pages ??= await addSubjects(tab.context);
  fault("kill", "all");
  fault.begin("start", "0");
  tab.context.after(() => fault("start", "all"));
  await until(() => fetch(`${members[0]}/ui/`).then(({ ok }) => ok, () => false));
  await tab.open("access");
  await tab.appears("Only 1 of 3 voting members can be reached from m0; a quorum needs 2. Unreachable: m1, m2.");

  const texts = await readAll(tab);
  assertNone(texts, DENIALS);
  assertNone(texts, LEAKS);
  assert.match(texts.get("members"), /tenure snapshot save FILE --data-dir/u);

  fault("start", "all");
  await tab.open("services");
  await tab.row("web").waitFor();
});

testInTab("no page denies what a limited user may not read", async (tab) => {
  pages ??= await addSubjects(tab.context);
  for (const line of ["user add root:secret --role root", "user add app:secret --role app:read:other/", "grant app lock other/", "auth enable"]) run(...line.split(" "));
  await tab.open("access");
  await tab.page.getByLabel("User").fill("app");
  await tab.page.getByLabel("Password").fill("secret");
  await tab.press("Log in");
  await tab.appears("Authentication is enabled.");
  await tab.button("Log out").waitFor();

  const texts = await readAll(tab);
  assertNone(texts, DENIALS);
  assertNone(texts, LEAKS);
  assert.match(texts.get("hosts/dbhost"), /only what you may read/u);
});
