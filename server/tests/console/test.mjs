/**
 * Drives the web console in a real browser, beside three members that `clients/conformance/cluster.py` runs. Any error
 * in the browser's log fails the test, also one about the page's security policy.
 */

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer as createHttpServer, request } from "node:http";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { after, before, test } from "node:test";

import { launch, newPage } from "./browser.mjs";
import { base64, call, callAt, expire, fault, members, openSession, put, register, stand } from "./cluster.mjs";
import { addFleet, addProtectedService } from "./incident.mjs";

const { TENURE_ENDPOINTS = "", TENURE = "tenure", CONSOLE_TOOLS } = process.env;
const axe = readFileSync(createRequire(`${CONSOLE_TOOLS}/`).resolve("axe-core/axe.min.js"), "utf8");

const commands = [];
/** Runs `tenure` until the test ends it. */
function tenure(...words) {
  const command = spawn(TENURE, words, { stdio: "ignore" });
  commands.push(command);
  return command;
}

/** Makes many calls, some at a time. */
async function callAll(path, bodies) {
  const rest = bodies.values();
  const worker = async () => {
    for (const body of rest) await call(path, body);
  };
  await Promise.all(Array.from({ length: 32 }, worker));
}

let browser;
let page;
const errors = [];

before(async () => {
  browser = await launch();
  page = await newPage(browser, { viewport: { width: 1100, height: 760 } });
  page.on("pageerror", (error) => errors.push(String(error)));
  page.on("dialog", (dialog) => {
    if (dialog.type() === "alert") errors.push(`a dialog: ${dialog.message()}`);
    void dialog.accept();
  });
  page.on("console", (message) => {
    // The browser itself reports a member that was killed, or that has no leader.
    if (message.type() === "error" && !/net::ERR_|status of 503/u.test(message.text())) errors.push(message.text());
  });
});

after(async () => {
  await browser?.close();
  for (const command of commands) command.kill("SIGKILL");
});

const open = (path) => page.goto(`${members[0]}/ui/#/${path}`);
const appears = (text) => page.getByText(text).first().waitFor();
const press = (name) => page.getByRole("button", { name, exact: true }).click();
const rowNames = () => page.locator('.table:not([aria-label="History"]) tbody th').allTextContents();
const focused = () => page.evaluate("document.activeElement.textContent");
/** Waits for the response to an action. A watch can show its effect earlier. */
const actionEnds = () => page.locator(".outcome span").waitFor();
const issues = (hasText) => page.locator(".issues li", { hasText });
const stored = async (key) => (await call("/v3/kv/range", { key: base64(key) })).kvs?.[0];

/** Checks what is drawn: for people with disabilities, for small screens, and that nothing failed. */
async function examine(name) {
  const found = await page.evaluate(`(() => { const module = undefined; ${axe}; return axe.run(document) })()`);
  const findings = found.violations.map(({ id, nodes }) => `${id}: ${nodes.map((node) => node.html).join(" ")}`);
  assert.deepEqual(findings, [], name);
  await page.setViewportSize({ width: 320, height: 640 });
  const width = await page.evaluate("document.scrollingElement.scrollWidth");
  assert.ok(width <= 320, `${name} is ${width} pixels wide on a small screen`);
  const highest = await page.$$eval("button", (all) => Math.max(0, ...all.map((one) => one.offsetHeight)));
  assert.ok(highest <= 48, `${name} has a button of ${highest} pixels on a small screen`);
  await page.setViewportSize({ width: 1100, height: 760 });
  assert.deepEqual(errors, [], name);
}

test("breaking a lock by keyboard grants it to the next waiter", async () => {
  for (const place of [0, 1, 2, 3]) {
    tenure("lock", "jobs/nightly", "--endpoints", TENURE_ENDPOINTS, "--", "sleep", "600");
    if (place > 0) fault("queued", "jobs/nightly", String(place));
    else while (!(await call("/v1/locks/inspect", { name: "jobs/nightly" })).holders);
  }
  await open("");
  // This machine's disk may really be low on space.
  await appears(/No problems found|left on its data disk/u);
  await open("locks");
  await page.getByRole("link", { name: "jobs/nightly" }).click();
  await appears("Queue: 3 waiters");
  await examine("lock");
  const [first, next] = await page.locator("tbody th").allTextContents();
  const token = await page.locator("tbody td.number").first().textContent();
  await page.getByRole("button", { name: "Break" }).focus();
  await page.keyboard.press("Enter");
  await appears(`Revokes jobs/nightly from ${first} (token ${token}). ${next} acquires it next.`);
  await page.keyboard.type("the host is dead");
  await page.keyboard.press("Enter");
  await appears(`${first} no longer holds the lock.`);
  await appears("Queue: 2 waiters");
  assert.equal(await page.locator("tbody th").first().textContent(), next);
});

test("every page renders without errors", async () => {
  tenure("elect", "db/main", "--id", "n1", "--value", "10.0.0.1:5432", "--endpoints", TENURE_ENDPOINTS, "--", "sleep", "600");
  while ((await call("/v1/elections/leader", { name: "db/main" })).vacant !== undefined);
  tenure("elect", "db/main", "--id", "n2", "--value", "10.0.0.2:5432", "--endpoints", TENURE_ENDPOINTS, "--", "sleep", "600");
  fault("stands", "db/main");
  for (const [id, health] of [["web-1", "HEALTH_PASSING"], ["web-2", "HEALTH_WARNING"], ["web-3", "HEALTH_CRITICAL"]]) {
    const endpoints = [{ name: "http", host: "10.0.0.7", port: 8080 }];
    const registration = { service: "web", id, incarnation: 1, ttl_s: 600, endpoints, zone: id === "web-1" ? "a" : "b", version: "1.4" };
    await call("/v1/registry/register", { registration, health, note: health === "HEALTH_CRITICAL" ? "no database" : "" });
  }
  await put("config/colour", '{"door":"red"}');
  await put("config/colour", '{"door":"blue"}');
  const pages = {
    "": "web registered instance web-1",
    locks: "jobs/nightly",
    elections: "db/main",
    "elections/db%2Fmain": "n1 is the leader of db/main. The next candidate is n2.",
    services: "2 of 3 receive traffic",
    "services/web": "2 of 3 instances receive traffic.",
    "services/web?instance=web-3": "no database",
    "search/web": "4 matches.",
    sessions: "sleep",
    keys: "config/",
    "keys/config%2F": "colour",
    "keys/config%2Fcolour": '"door": "blue"',
    members: /[●▲] leader/u,
    access: "Every client has full access.",
  };
  for (const [path, text] of Object.entries(pages)) {
    await open(path);
    await appears(text);
    await examine(path.replaceAll("%2F", "-").replace("/", "-") || "overview");
  }
  await open("sessions");
  await page.locator("tbody th a").first().click();
  await appears("Remaining TTL");
  await examine("session");
  await open("keys/config%2Fcolour");
  await page.getByRole("button", { name: "Show an earlier version" }).click();
  await appears('−   "door": "red"');
  await put("leaf/", "value");
  await open("keys/leaf%2F");
  await appears("No keys below this prefix.");
  await open("sessions/nonsense");
  await appears("Session not found");
  await open("locks/50%");
  await appears("50% is free.");
  await page.keyboard.press("/");
  await page.keyboard.type("db/main");
  await page.keyboard.press("Enter");
  await appears("n1 is the leader of db/main.");
  await open("find/config%2Fcolour");
  await appears('"door": "blue"');
});

test("a job's latest run is shown and found, also while its lock is free", async () => {
  const job = (name, ...command) => tenure("lock", name, "--slot", "2024-03-01", "--overdue-after", "never", "--endpoints", TENURE_ENDPOINTS, "--", ...command);
  await once(job("cron/report", "sh", "-c", "exit 3"), "exit");
  const markup = "<img src=x onerror=alert(1)>";
  await put("once/cron/library", JSON.stringify({ slot: 60, state: "failed", host: markup, pid: 7, error: markup + "x".repeat(200) }));
  await put("once/cron/odd", JSON.stringify({ slot: 9e15, state: "succeeded", host: {}, started_unix_ms: "now" }));
  await put("once/cron/stopped", JSON.stringify({ slot: 60, period_s: 60, state: "succeeded" }));
  await put("once/cron/seasonal", JSON.stringify({ slot: 60, period_s: 60, state: "succeeded", overdue_after_s: 0 }));
  await put("once/cron/other-data", "null");
  const running = job("cron/long", "sleep", "600");

  await open("jobs");
  const row = (name) => page.locator("tr", { has: page.getByRole("link", { name }) });
  await row("cron/long").getByText("running").waitFor();
  await row("cron/report").getByText("failed: exit code 3").waitFor();
  await row("cron/library").getByText(`${markup}:7`).waitFor();
  await row("cron/odd").getByText("succeeded").waitFor();
  assert.equal(await row("cron/other-data").count(), 0);
  await row("cron/stopped").getByText("overdue").waitFor();
  assert.equal(await page.locator("tr", { hasText: "overdue" }).count(), 1);
  await examine("jobs");

  await open("find/cron%2Flibrary");
  await appears(`failed: ${markup}`);
  assert.equal(await page.getByText("is free").count(), 0);
  await examine("job");

  await open("locks/cron%2Flong");
  await appears("running");
  const { holders } = await call("/v1/locks/inspect", { name: "cron/long" });
  running.kill("SIGKILL");
  await expire(holders[0].session_id);
  await appears("interrupted: result unknown");

  await open("jobs/cron%2Fstopped");
  await press("Retire");
  await page.keyboard.press("Enter");
  await appears("The job cron/stopped was retired.");
  assert.equal(await stored("once/cron/stopped"), undefined);
  await call("/v3/kv/deleterange", { key: base64("once/"), range_end: base64("once0") });
});

test("the overview lists degraded services and leaderless elections", async () => {
  for (let number = 1; number <= 10; number++) {
    const endpoints = [{ host: `10.7.0.${number}`, port: 80 }];
    await register("orders", `orders-${number}`, { health: number > 1 ? "CRITICAL" : "PASSING", endpoints, labels: { team: "Shop" } });
  }
  await register("payments", "payments-1", { health: "WARNING" });
  await register("accounts", "accounts-1");
  await register("accounts", "accounts-2");
  await call("/v1/registry/set-instance", { service: "accounts", id: "accounts-2", maintenance: true });
  await expire(await stand("indexer", "only"));

  await open("");
  await appears("orders is degraded: 1 of 10 instances can receive traffic.");
  await appears("payments has a warning on 1 of 1 instances.");
  await appears("indexer has no leader and no candidates: only lost its session.");
  assert.doesNotMatch(await page.locator(".issues").innerText(), /accounts/u, "maintenance is no fault");

  // These happened before the page was opened.
  await page.getByRole("button", { name: /more events/u }).click();
  for (const event of ["lost leader only", "registered instance orders-10"]) {
    await page.locator(".events li", { hasText: event }).locator("time").waitFor();
  }
  await page.getByRole("img", { name: /^Requests, peak [1-9]|^Requests, peak 0\.[1-9]/u }).waitFor();
  await appears(/% of 2.0 GiB/u);
  await examine("overview with issues");
});

test("tables are sorted and filtered, and the search finds parts of names", async () => {
  await open("services");
  await page.getByRole("img", { name: "1 passing, 9 failing" }).waitFor();
  assert.deepEqual(await rowNames(), ["orders", "payments", "web", "accounts"], "the worst first");
  await press("Service");
  await press("Service");
  assert.deepEqual(await rowNames(), ["web", "payments", "orders", "accounts"]);
  await page.getByRole("searchbox").fill("team=shop 10.7.0.3");
  assert.deepEqual(await rowNames(), ["orders"]);

  await page.getByRole("link", { name: "orders" }).click();
  await appears("1 of 10 instances receive traffic.");
  await press("Instance");
  assert.deepEqual((await rowNames()).slice(0, 3), ["orders-1", "orders-2", "orders-3"]);

  for (const [words, name] of [["NIGHT", "jobs/nightly"], ["colo", "config/colour"], ["10.7.0.4:", "orders-4"], ["dexe", "indexer"]]) {
    await open(`search/${encodeURIComponent(words)}`);
    await appears(`Search for “${words}”`);
    await appears("1 match.");
    assert.deepEqual(await rowNames(), [name]);
  }
});

test("a lock, its job and a service have timelines with reasons", async () => {
  for (const host of ["night-1", "night-2"]) {
    const session = await openSession();
    const { grants: [{ token }] } = await call("/v1/locks/acquire", { locks: [{ name: "export" }], session_id: session, owner_id: "o", labels: { host } });
    if (host === "night-2") {
      await call("/v1/jobs/start", { name: "export", token, host, trigger: { slot: 60 } });
      await call("/v1/jobs/finish", { name: "export", token, error: "<b>disk full</b>" });
    }
    await expire(session);
  }
  await call("/v3/kv/deleterange", { key: base64("once/export") });
  await open("locks/export");
  await appears("<b>disk full</b>");
  assert.deepEqual(await page.locator(".track-name").allTextContents(), ["night-1", "night-2"]);
  assert.equal(await page.locator(".track .bad").count(), 2);
  await press("7d");
  assert.match(page.url(), /range=7d/u);
  await examine("history of a lock");

  await register("mailer", "mail-1", { health: "CRITICAL", note: "pool exhausted" });
  await call("/v1/registry/deregister", { service: "mailer", id: "mail-1" });
  await open("services/mailer");
  await page.locator('.track .bad[title*="pool exhausted"]').waitFor();
});

test("a failover has times and a timeline", async () => {
  await call("/v1/elections/policy", { name: "cache", set: { lock_delay_s: 1 } });
  const first = await stand("cache", "first");
  await stand("cache", "second");
  await open("elections/cache");
  await appears("first is the leader of cache.");
  // With an acknowledgement instead of `skip_delay`, the lock delay applies.
  const { term } = await call("/v1/elections/leader", { name: "cache" });
  await call("/v1/sessions/kill", { session: first });
  await call("/v1/elections/resign", { name: "cache", token: term.token });
  await appears("second is the leader of cache.");

  await page.locator(".timeline").getByText("second").waitFor();
  assert.deepEqual(await page.locator(".track-name").allTextContents(), ["second", "first", "no leader"]);
  const { terms } = await call("/v1/elections/history", { name: "cache" });
  const shown = await page.locator("tbody time").evaluateAll((all) => all.map((one) => String(Date.parse(one.dateTime))));
  assert.deepEqual(shown, [terms[0].start_unix_ms, terms[1].start_unix_ms, terms[1].end_unix_ms]);
  assert.match(await page.locator('td[data-title="Then vacant for"]').last().innerText(), /\ds/u);
  await examine("failover");
});

test("an election shows missing reports, a starting leader and a failed term", async () => {
  const name = "ledger";
  await call("/v1/elections/policy", { name, set: { replicas: { ids: ["ahead", "behind"] } } });
  const sessions = { ahead: await stand(name, "ahead", { proclaims_when_ready: true }), behind: await stand(name, "behind") };
  const report = (id, rank) => call("/v1/elections/update-candidate", { name, candidate_id: id, session_id: sessions[id], seq: 1, rank, ended_epoch: 0 });

  await report("ahead", 9);
  await open("elections/ledger");
  await appears((await call("/v1/elections/leader", { name, detail: true })).reports);
  await page.locator("dd", { hasText: "2 final ranks" }).waitFor();
  assert.deepEqual(await page.locator("tr", { hasText: "report missing" }).locator("th").allTextContents(), ["behind"]);
  await examine("missing report");

  await report("behind", 5);
  await appears("ahead is the leader of ledger, but is not ready yet.");
  await open("elections");
  await appears("ahead (starting)");

  const { token } = (await call("/v1/elections/leader", { name })).term;
  await call("/v1/elections/proclaim", { name, token, seq: 1, value: "ready" });
  await open("elections/ledger");
  await appears("ahead is the leader of ledger. Final ranks will decide its successor.");

  await call("/v1/elections/resign", { name, token, failed: true, note: "exit code 3" });
  await page.locator("td", { hasText: "failed (exit code 3)" }).waitFor();
  await examine("failed term");

  // Later tests count the problems.
  for (const session of Object.values(sessions)) await expire(session);
  assert.ok((await call("/v1/elections/delete", { name })).deleted);
});

test("a refused action is shown as a failure", async () => {
  await open("services/accounts?instance=accounts-1");
  await press("Drain");
  await call("/v1/registry/register", { registration: { service: "accounts", id: "accounts-1", incarnation: 2, ttl_s: 3600 }, takeover: true });
  await page.keyboard.press("Enter");
  await page.locator(".failed", { hasText: "has changed" }).waitFor();
});

test("the latest checks of remote instances are shown", async () => {
  const target = createServer((connection) => connection.destroy()).listen(0, "127.0.0.1");
  await once(target, "listening");
  await call("/v1/registry/set-policy", { service: "router", policy: { check: { tcp: true, every_s: 1 } } });
  for (const [id, port] of [["up", target.address().port], ["down", 1]]) {
    const registration = { service: "router", id, incarnation: 1, remote: true, endpoints: [{ host: "127.0.0.1", port }] };
    await call("/v1/registry/register", { registration });
  }
  await open("services/router");
  const cell = (id, text) => page.getByRole("region", { name: "Instances" }).getByRole("row", { name: id }).getByText(text).waitFor();
  await cell("up", /\d\.\d ms, \d+s ago/u);
  await cell("down", /refused.*ago/u);
  await cell("down", "critical for");
  await examine("checks");
  target.close();

  await page.getByRole("row", { name: "down" }).getByRole("button", { name: "Remove" }).click();
  await page.keyboard.press("Enter");
  await page.getByRole("link", { name: "down" }).waitFor({ state: "detached" });
  await actionEnds();
  assert.deepEqual(await rowNames(), ["up"]);
  assert.ok(await page.evaluate("document.activeElement.matches('table *')"), "the focus stays in the table");
});

test("a dead host is one issue, after the service that it took down", async () => {
  const kill = await addFleet();
  await kill();
  await open("");
  await appears("thumbnails has no instance that can receive traffic, because host");
  await appears("Host node-3 has no working instance left of cart, catalog, gateway, ledger, profile and 2 more.");
  for (const more of await page.getByRole("button", { name: /more problems/u }).all()) await more.click();
  assert.match(await issues(/thumbnails|indexer|orders/u).first().innerText(), /thumbnails has no instance/u);
  assert.equal(await issues(/cart|stock/u).count(), 1);

  await open("hosts?filter=node-");
  await appears("shard/5");
  assert.deepEqual(await rowNames(), [3, 1, 2, 4, 5, 6, 7, 8].map((number) => `node-${number}`));
  await page.locator("tr", { hasText: "node-3" }).locator(".state.bad", { hasText: "down" }).waitFor();
  await examine("hosts");

  await open("services");
  await page.locator("tr", { hasText: "thumbnails" }).locator(".state.bad", { hasText: "down" }).waitFor();
  await page.locator("tr", { hasText: "cart" }).getByText("7 of 8 receive traffic").waitFor();
  const { problems } = await call("/v1/problems/list", {});
  await page.locator(".pill", { hasText: `${problems.length} problems` }).waitFor();
});

test("a machine is one host, whose kept drain is shown and ended", async () => {
  const endpoints = [{ host: "10.9.0.1", port: 80 }];
  await call("/v1/registry/set-host-drain", { host: "10.9.0.1", reason: "new disk" });
  await register("racked", "named", { endpoints, machine: "rack-1" });
  await register("racked", "nameless", { endpoints });

  await open("hosts?filter=rack");
  await appears("rack-1");
  assert.deepEqual(await rowNames(), ["rack-1"]);

  await open("hosts/rack-1");
  await appears("New instances of all services start drained: new disk");
  await press("End host drain");
  await page.keyboard.press("Enter");
  await appears("2 of 2 instances receive traffic.");
  assert.equal((await call("/v1/registry/host-drains", {})).drains, undefined);
});

test("a host is drained as far as the policies allow", async () => {
  await call("/v1/registry/set-policy", { service: "ledger", policy: { min_available: 7 } });
  await open("hosts/NODE-5.");
  await appears("planner");
  assert.deepEqual((await rowNames()).slice(6), ["shard/5", "planner"]);
  await press("Drain host");
  await examine("host");
  await page.keyboard.press("Enter");
  await appears("Started the drain of 5 of 6 instances. ledger needs node-5.example:18083 for its minimum.");

  await open("hosts/[0::FFFF:10.8.0.5]");
  await appears("1 of 6 instances receive traffic.");
  await press("End host drain");
  await page.keyboard.press("Enter");
  await appears("6 of 6 instances receive traffic.");
});

test("a service without instances is an issue, unless it was drained first", async () => {
  await call("/v1/registry/set-policy", { service: "absent", policy: { min_available: 2 } });
  await register("retired", "last");
  await call("/v1/registry/set-instance", { service: "retired", id: "last", drain: {} });
  await call("/v1/registry/deregister", { service: "retired", id: "last" });
  const [code] = await once(tenure("register", "crashed", "--host", "127.0.0.1", "--port", "1", "--endpoints", TENURE_ENDPOINTS, "--", "false"), "exit");
  assert.equal(code, 1, "the command was registered and has run");

  await open("");
  await appears("crashed has no instance");
  assert.equal(await issues("Service crashed").locator("code").last().innerText(), "tenure retire service crashed");
  assert.match(await issues().first().innerText(), /absent has no instance/u);
  assert.equal(await issues("retired").count(), 0);

  await open("services/crashed");
  await page.getByRole("row", { name: "failed and gone" }).locator('[data-title="Host"] a').waitFor();
  await examine("failed service");
  await register("crashed", "replacement");
  await issues("Service crashed").waitFor({ state: "detached" });
});

test("a failed instance that is gone can be removed", async () => {
  await register("pair", "survivor");
  await once(tenure("register", "pair", "--host", "127.0.0.1", "--port", "1", "--endpoints", TENURE_ENDPOINTS, "--", "false"), "exit");

  await open("services/pair");
  await appears("1 of 2 instances receive traffic.");
  await press("Remove");
  await page.keyboard.press("Enter");
  await page.locator(".summary", { hasText: "healthy 1 of 1 instance" }).waitFor();
});

test("an incomplete check does not say that there are no problems", async (context) => {
  await page.route("**/v1/problems/list", (route) => route.fulfill({ json: { incomplete: ["some keys could not be read"] } }));
  context.after(() => page.unroute("**/v1/problems/list"));

  await open("");
  await appears("The check is incomplete: some keys could not be read.");
  assert.equal(await page.getByText("No problems").count(), 0);
  await open("services/accounts");
  await appears("unchecked");
});

test("a protection is shown with its instances and its end, and can be ended", async () => {
  await addProtectedService();
  await open("services/feed");
  await appears("it keeps feed-1, feed-2, feed-3.");
  await appears("or once 3 instances are alive (now 1).");
  const { protections } = await call("/v1/registry/lookup", { services: { service: "feed" } });
  assert.equal(Date.parse(await page.locator(".banner time").last().getAttribute("datetime")), Number(protections[0].protection.until_unix_ms));

  await page.getByRole("row").filter({ hasText: /feed-1.*silent.*kept by mass-loss protection/s }).waitFor();

  await press("End protection");
  await page.keyboard.type("feed\n");
  await appears("1 of 4 instances receive traffic.");
});

test("the shares of traffic follow the table of all consumers", async () => {
  const { services } = JSON.parse(readFileSync(new URL("../../../clients/conformance/traffic.json", import.meta.url)));
  for (const [service, instances] of Object.entries(services)) {
    await call("/v1/registry/set-policy", { service, policy: { down: 1 } });
    for (const { id, weight, health: [first, ...later], changes } of instances) {
      await register(service, id, { weight, health: first.replace("HEALTH_", "") });
      for (const health of later) await call("/v1/registry/beat", { heartbeats: [{ service, id, incarnation: 1, health }] });
      for (const change of changes) await call("/v1/registry/set-instance", { service, id, ...change });
    }

    await open(`services/${service}`);
    await page.getByRole("heading", { name: service, exact: true }).waitFor();
    await appears(`${instances.filter(({ share }) => share > 0).length} of ${instances.length} instance`);
    const total = instances.reduce((sum, { share }) => sum + share, 0);
    for (const { id, share } of instances) {
      const shown = await page.locator(`tr:has(th a:text-is("${id}")) [data-title="Traffic"]`).innerText();
      assert.ok(share === 0 ? shown === "none" : Math.abs(Number.parseFloat(shown) - (share / total) * 100) < 0.1, `${service} ${id}: ${shown}`);
    }
  }
});

test("filters survive a reload, and the keyboard keeps its place", async () => {
  await open("services/cart");
  await press("Host");
  await page.getByRole("searchbox").first().pressSequentially("node-7");
  await page.reload();
  await page.locator("[aria-sort]", { hasText: "Host" }).waitFor();
  assert.deepEqual(await rowNames(), ["node-7.example:18080"]);

  await press("Drain");
  await page.keyboard.press("Escape");
  assert.deepEqual([await page.locator("form.action").count(), await focused()], [0, "Drain"]);

  // The drained row moves up.
  await page.getByRole("searchbox").first().fill("");
  await press("State");
  await page.getByRole("row", { name: "node-7" }).getByRole("button", { name: "Drain" }).click();
  await page.keyboard.press("Enter");
  await appears(/6 of \d instances receive traffic/u);
  await actionEnds();
  assert.equal(await focused(), "End drain");

  await open("keys");
  await press("New key");
  await page.keyboard.press("Escape");
  assert.equal(await focused(), "New key");
});

test("the search suggests, and IDs do not wrap inside their port", async () => {
  await page.keyboard.type("/node-4");
  await page.getByRole("option", { name: "node-4 host" }).waitFor();
  await examine("suggestions");
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await appears("shard/4");

  await page.keyboard.type("/10.8.0.4:18081");
  await page.getByRole("option").click();
  const heading = page.getByRole("heading", { name: "node-4.example:18081" });
  const lines = await heading.evaluate((element) => {
    element.style.width = "2em";
    const { length } = element.lastElementChild.getClientRects();
    element.style.width = "";
    return length;
  });
  assert.equal(lines, 1);
});

test("leadership is transferred, and a backup is downloaded", async () => {
  await open("elections/db%2Fmain");
  await page.getByRole("button", { name: "Transfer leadership" }).click();
  await page.locator("form").getByRole("button", { name: "Transfer leadership" }).click();
  await appears("n2 is the leader of db/main.");
  await open("members");
  const [download] = await Promise.all([
    page.waitForEvent("download"),
    page.getByRole("button", { name: "Download a backup" }).click(),
  ]);
  const told = execFileSync(TENURE, ["snapshot", "status", await download.path()], { encoding: "utf8" });
  assert.match(told, /revision/iu);
});

test("a draft outlasts a conflict, another page, a reload and its key", async () => {
  const draft = () => page.getByLabel("Value").inputValue();
  await put("config/size", "small");
  await open("keys/config%2Fsize");
  await press("Edit");
  await page.getByLabel("Value").fill("tiny");
  const { header } = await put("config/size", "large");
  await press("Save");
  await page.locator(".failed", { hasText: "config/size has changed since you began to edit it" }).waitFor();
  await appears("+ large");
  assert.equal(await draft(), "tiny");
  await examine("conflict");

  await open("members");
  await page.locator(".banner").getByRole("link", { name: "config/size" }).click();
  assert.equal(await draft(), "tiny");
  await page.reload();
  assert.equal(await draft(), "tiny");
  await press("Save");
  await press(`Overwrite revision ${header.revision}`);
  await appears("config/size was saved.");
  assert.equal((await stored("config/size")).value, base64("tiny"));

  await page.locator("pre.value", { hasText: "tiny" }).waitFor();
  await press("Edit");
  await page.getByLabel("Value").fill("huge");
  await call("/v3/kv/deleterange", { key: base64("config/size") });
  await appears("Key not found.");
  await page.keyboard.type("r");
  await press("Save");
  await press("Create it again");
  await appears("config/size was saved.");
  assert.equal((await stored("config/size")).value, base64("huger"), "the field has kept its focus");

  await open("keys/config%2F");
  await press("New key");
  await page.getByLabel("Key", { exact: true }).fill("config/size");
  await page.getByLabel("Value").fill("new");
  await press("Save");
  await appears("config/size already exists.");
  await page.getByLabel("Key", { exact: true }).fill("config/other");
  await press("Save");
  await appears("config/other was created.");
  assert.equal((await stored("config/other")).value, base64("new"));
});

test("an edit changes no other byte and keeps the lease", async () => {
  const { ID: lease } = await call("/v3/lease/grant", { TTL: 600 });
  const values = {
    windows: "\xef\xbb\xbfa=1\r\nold\r\n",
    mixed: "a\nb\r\nold\rc\r\n\n\td ",
    latin1: "\xe9 C:\\x41\r\nold\n\n",
    binary: "\x00\xff\r\x1bold\n\r",
    json: '\n{"id":12345678901234567890,  "old":1.0}',
  };
  for (const [name, value] of Object.entries(values)) {
    await put(`bytes/${name}`, Buffer.from(value, "latin1"), lease);
    await open(`keys/bytes%2F${name}`);
    await page.getByRole("heading", { name: `bytes/${name}` }).waitFor();
    await press("Edit");
    await page.getByLabel("Value").evaluate((field) => field.setSelectionRange(field.value.indexOf("old"), field.value.indexOf("old") + 3));
    await page.keyboard.type("new");
    await press("Save");
    await appears(`bytes/${name} was saved.`);

    const record = await stored(`bytes/${name}`);
    assert.deepEqual([atob(record.value), record.lease], [value.replace("old", "new"), lease]);
  }
});

test("the console works below the path prefix of a proxy that holds streams back", async () => {
  const proxy = createHttpServer((incoming, outgoing) => {
    if (!incoming.url.startsWith("/tenure/")) return outgoing.writeHead(404).end();
    const { method, headers } = incoming;
    const forwarded = request(`${members[0]}${incoming.url.replace("/tenure", "")}`, { method, headers }, (response) => {
      response.toArray().then(
        (chunks) => outgoing.writeHead(response.statusCode, response.headers).end(Buffer.concat(chunks)),
        () => outgoing.destroy(),
      );
    });
    forwarded.on("error", () => outgoing.destroy());
    outgoing.on("close", () => forwarded.destroy());
    return incoming.pipe(forwarded);
  }).listen(0, "127.0.0.1");
  await once(proxy, "listening");
  const base = `http://127.0.0.1:${proxy.address().port}/tenure/`;

  const other = await newPage(browser);
  const outside = [];
  other.on("request", (sent) => sent.url().startsWith(base) || outside.push(sent.url()));
  try {
    await other.goto(`${base}ui`);
    await other.getByText("problems need attention").waitFor();
    await other.getByRole("link", { name: "Members", exact: true }).click();
    await other.getByText("3 of 3 voting members up").waitFor();
    await other.goto(`${base}ui/#/services/payments`);
    await other.getByRole("link", { name: "payments-1" }).waitFor();
    await register("payments", "payments-2");
    await other.getByRole("link", { name: "payments-2" }).waitFor();
    assert.deepEqual(outside, []);
  } finally {
    await other.close();
    proxy.close();
    proxy.closeAllConnections();
  }
});

test("untrusted text is not rendered as HTML", async () => {
  for (const text of ['<img src=x onerror="alert(1)">', "=1+cmd|'calc'!A1"]) {
    const labels = { command: `${text}\u001b[31m`, host: text };
    const { session } = await call("/v1/sessions/open", { ttl: "600", labels });
    await call("/v1/locks/acquire", { locks: [{ name: text }], session_id: session.id, owner_id: text, labels });
    await call("/v3/kv/put", { key: btoa(text), value: btoa(text) });
    for (const path of ["locks", `locks/${encodeURIComponent(text)}`, "sessions", "keys", `keys/${encodeURIComponent(text.replaceAll(" ", "%20"))}`]) {
      await open(path);
      await appears(text);
    }
  }
  assert.equal(await page.locator("main img").count(), 0);
  assert.deepEqual(errors, []);
});

test("ten thousand locks and instances are rendered", async () => {
  const { session } = await call("/v1/sessions/open", { ttl: "600" });
  const number = (at) => String(at).padStart(5, "0");
  const locks = Array.from({ length: 10_000 }, (_, at) => ({ name: `many/${number(at)}` }));
  const groups = Array.from({ length: 1_250 }, (_, at) => locks.slice(at * 8, at * 8 + 8));
  await callAll("/v1/locks/acquire", groups.map((locks) => ({ locks, session_id: session.id, owner_id: "me", wait_ms: "0" })));
  const registrations = locks.map((_, at) => ({ service: "many", id: `i-${number(at)}`, incarnation: 1, session: session.id, endpoints: [{ host: "10.0.0.1", port: 80 }] }));
  await callAll("/v1/registry/register", registrations.map((registration) => ({ registration })));
  await open("access");
  await appears("Authentication is disabled");
  for (const [path, text] of [["locks", "Showing 200 of 10,0"], ["services/many", "Showing 200 of 10,000"]]) {
    const began = performance.now();
    await page.evaluate(`location.hash = "#/${path}"`);
    await appears(text);
    console.log(`${path} with 10,000 entries was drawn after ${Math.round(performance.now() - began)} ms`);
  }
  await page.getByRole("searchbox").first().fill("critical");
  await page.getByRole("link", { name: "i-00000" }).waitFor({ state: "detached" });
  await page.getByRole("searchbox").first().fill("i-04711");
  await page.getByRole("link", { name: "i-04710" }).waitFor({ state: "detached" });
  assert.deepEqual(await rowNames(), ["i-04711"]);
});

test("the page fails over when its member is killed", async () => {
  const status = await Promise.all(members.map((address) => callAt(address, "/v3/maintenance/status", {})));
  const leader = status.findIndex((told) => told.leader === told.header.member_id);
  await page.goto(`${members[leader]}/ui/#/locks/jobs%2Fnightly`);
  await appears("Queue: 2 waiters");
  fault("kill", "leader");
  const other = members[(leader + 1) % members.length];
  const { holders } = await callAt(other, "/v1/locks/inspect", { name: "jobs/nightly" });
  await callAt(other, "/v1/locks/break", { name: "jobs/nightly", token: holders[0].token });
  await appears("Queue: 1 waiter");
  await page.getByRole("alert").first().waitFor({ state: "detached" });
  assert.deepEqual(errors, []);
});

test("without a quorum, the console says why and shows what the member knows", async () => {
  fault("start", "all");
  fault("kill", "1");
  fault("kill", "2");
  try {
    await open("");
    await page.reload();
    await appears("No quorum: m0 has had no leader since");
    await appears("Only 1 of 3 voting members can be reached from m0; a quorum needs 2. Unreachable: m1, m2.");
    await appears("The check is incomplete: this member is cut off");
    await appears("absent has no instance");
    await page.getByRole("button", { name: /more problems/u }).click();
    await appears("orders is degraded");
    await examine("no quorum");
    await open("hosts/10.7.0.4");
    await appears("Locks cannot be shown without a leader.");
    assert.deepEqual([await rowNames(), await page.getByRole("button", { name: "Drain" }).count()], [["orders-4"], 0]);
    for (const [path, text] of [["services/orders", "10.7.0.4:80"], ["keys/config%2Fcolour", '"door": "blue"'], ["locks", "This page needs a leader"]]) {
      await open(path);
      await appears(text);
    }
  } finally {
    fault("start", "all");
  }
  await page.getByRole("link", { name: "many/00000" }).waitFor();
  await page.getByRole("alert").first().waitFor({ state: "detached" });
});

test("a login is required when authentication is enabled", async () => {
  const [member] = members;
  const auth = (path, body) => callAt(member, `/v3/auth/${path}`, body);
  await auth("user/add", { name: "root", password: "secret" });
  await auth("role/add", { name: "root" });
  await auth("user/grant", { user: "root", role: "root" });
  await auth("enable", {});
  await page.goto(`${member}/ui/#/access`);
  await page.getByLabel("User").fill("root");
  await page.getByLabel("Password").fill("wrong");
  await page.getByRole("button", { name: "Log in" }).click();
  await appears("authentication failed");
  await page.getByLabel("Password").fill("secret");
  await page.keyboard.press("Enter");
  await appears("Authentication is enabled.");
  await page.getByRole("searchbox").fill("config/colour");
  await appears("root can write this key.");
});
