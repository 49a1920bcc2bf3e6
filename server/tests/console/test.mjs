/**
 * Drives the web console in a real browser, beside three members that `clients/conformance/cluster.py` runs. Any error
 * in the browser's log fails the test, also one about the page's security policy.
 */

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { after, before, test } from "node:test";

import { launch, newPage } from "./browser.mjs";

const { TENURE_ENDPOINTS = "", TENURE_FAULTS = "", TENURE = "tenure" } = process.env;
/** Where the libraries are, and where pictures go, which may be absent. */
const { CONSOLE_TOOLS, CONSOLE_PICTURES } = process.env;
const axe = readFileSync(createRequire(`${CONSOLE_TOOLS}/`).resolve("axe-core/axe.min.js"), "utf8");
const members = TENURE_ENDPOINTS.split(",").map((endpoint) => `http://${endpoint}`);
const fault = (...words) => execFileSync(TENURE_FAULTS, words, { encoding: "utf8" });

const commands = [];
/** Runs `tenure` until the test ends it. */
function tenure(...words) {
  const command = spawn(TENURE, words, { stdio: "ignore" });
  commands.push(command);
  return command;
}

const call = (path, body) => callAt(members[0], path, body);

async function callAt(address, path, body) {
  const response = await fetch(`${address}${path}`, { method: "POST", body: JSON.stringify(body) });
  assert.equal(response.status, 200, `${path}: ${await response.clone().text()}`);
  return response.json();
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
  page.on("dialog", (dialog) => errors.push(`a dialog: ${dialog.message()}`));
  page.on("console", (message) => {
    // A member that was killed refuses connections, which the browser reports by itself.
    if (message.type() === "error" && !message.text().includes("net::ERR_")) errors.push(message.text());
  });
});

after(async () => {
  await browser?.close();
  for (const command of commands) command.kill("SIGKILL");
});

const open = (path) => page.goto(`${members[0]}/ui/#/${path}`);
const appears = (text) => page.getByText(text).first().waitFor();

/** Checks what is drawn: for people with disabilities, for small screens, and that nothing failed. */
async function examine(name) {
  const found = await page.evaluate(`(() => { const module = undefined; ${axe}; return axe.run(document) })()`);
  const findings = found.violations.map(({ id, nodes }) => `${id}: ${nodes.map((node) => node.html).join(" ")}`);
  assert.deepEqual(findings, [], name);
  if (CONSOLE_PICTURES) await page.screenshot({ path: `${CONSOLE_PICTURES}/${name}.png` });
  await page.setViewportSize({ width: 320, height: 640 });
  const width = await page.evaluate("document.scrollingElement.scrollWidth");
  assert.ok(width <= 320, `${name} is ${width} pixels wide on a small screen`);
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
  await appears("3 members, all healthy. No issues found.");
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
  const put = (key, value) => call("/v3/kv/put", { key: btoa(key), value: btoa(value) });
  await put("config/colour", '{"door":"red"}');
  await put("config/colour", '{"door":"blue"}');
  const pages = {
    "": "web registered instance web-1",
    locks: "jobs/nightly",
    elections: "db/main",
    "elections/db%2Fmain": "n1 is the leader of db/main. The next candidate is n2.",
    services: "2 of 3 receive traffic",
    "services/web": "2 of 3 instances receive traffic. By zone: a 1 of 1, b 1 of 2.",
    sessions: "sleep 600",
    keys: "config/",
    "keys/config%2F": "colour",
    "keys/config%2Fcolour": '"door": "blue"',
    members: /● leader/u,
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

test("the latest checks of remote instances are shown", async () => {
  const target = createServer((connection) => connection.destroy()).listen(0, "127.0.0.1");
  await once(target, "listening");
  await call("/v1/registry/set-policy", { service: "router", policy: { check: { tcp: true, every_s: 1 } } });
  for (const [id, port] of [["up", target.address().port], ["down", 1]]) {
    const registration = { service: "router", id, incarnation: 1, remote: true, endpoints: [{ host: "127.0.0.1", port }] };
    await call("/v1/registry/register", { registration });
  }
  await open("services/router");
  const cell = (id, text) => page.getByRole("row", { name: id }).getByText(text).waitFor();
  await cell("up", /\d\.\d ms, \d+s ago/u);
  await cell("down", /refused.*ago/u);
  await cell("down", "critical for");
  await examine("checks");
  target.close();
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

test("an edit fails after a concurrent modification", async () => {
  const put = (value) => call("/v3/kv/put", { key: btoa("config/size"), value: btoa(value) });
  await put("small");
  await open("keys/config%2Fsize");
  await page.getByRole("button", { name: "Edit" }).click();
  await put("large");
  await page.getByLabel("Value").fill("tiny");
  await page.locator("form").getByRole("button", { name: "Edit" }).click();
  await appears("config/size was modified concurrently. No changes were made; review it and retry.");
  await page.locator("pre.value", { hasText: "large" }).waitFor();
  await page.getByRole("button", { name: "Edit" }).first().click();
  await page.getByLabel("Value").fill("tiny");
  await page.locator("form").getByRole("button", { name: "Edit" }).click();
  await appears("config/size was changed.");
  const { kvs } = await call("/v3/kv/range", { key: btoa("config/size") });
  assert.equal(atob(kvs[0].value), "tiny");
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
  assert.equal(await page.locator("img").count(), 0);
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
  for (const [path, text] of [["locks", "Showing 200 of 10,00"], ["services/many", "Showing 200 of 10,000"]]) {
    const began = performance.now();
    await page.evaluate(`location.hash = "#/${path}"`);
    await appears(text);
    console.log(`${path} with 10,000 entries was drawn after ${Math.round(performance.now() - began)} ms`);
  }
  await page.getByRole("searchbox").fill("critical");
  await page.getByText("i-00000").waitFor({ state: "detached" });
  await page.getByRole("searchbox").fill("i-04711");
  await page.getByText("i-04710").waitFor({ state: "detached" });
  assert.equal(await page.locator("tbody th").count(), 1);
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
  assert.equal(await page.getByRole("alert").count(), 0);
  assert.deepEqual(errors, []);
});

test("a login is required when authentication is enabled", async () => {
  // The test before has killed the member that this page came from.
  const member = members.find((address) => !page.url().startsWith(address));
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
