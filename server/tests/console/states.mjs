/** Tests that a state has the same name on every page and on the command line, and that names are found. */

import assert from "node:assert/strict";

import { acquire, call, expire, hex, keepRunning, leaderOf, openSession, put, register, run, stand, until } from "./cluster.mjs";
import { addProtectedService } from "./incident.mjs";
import { testInTab } from "./tab.mjs";

/** Registers instances that fail their checks from their start. */
async function failFromStart(service, count) {
  for (let number = 1; number <= count; number++) {
    const id = `${service}-${number}`;
    await register(service, id, { health: "STARTING" });
    await call("/v1/registry/beat", { heartbeats: [{ service, id, incarnation: 1, health: "HEALTH_CRITICAL", confirmed: true }] });
  }
}

testInTab("pages without a subject say so", async ({ open, appears, page }) => {
  await open("jobs/nope");
  await appears("No run of a job named nope is recorded.");
  assert.equal(await page.getByText("is free").count(), 0);
  await open("sessions");
  assert.doesNotMatch(await page.getByText("No session is open").innerText(), /instance/u);
});

testInTab("a service whose new instances mostly fail is not healthy", async ({ page, open, appears, row }) => {
  await register("alright", "one");
  await register("rollout", "old");
  await failFromStart("rollout", 9);
  await open("services");
  assert.equal(await row("rollout").locator('[data-title="State"]').innerText(), "▲ degraded");
  assert.match(await page.locator(".pill").innerText(), /▲ \d+ problem/u);
  assert.equal(await page.locator("tbody th").first().innerText(), "rollout");
  await open("");
  await appears("rollout is degraded: 9 instances fail their checks.");
});

testInTab("instances that fail their first checks are not called starting", async ({ open, appears, button }) => {
  await failFromStart("broken", 3);
  await open("services/broken");
  await appears(/has no instance that can receive traffic: 3 fail their checks\. Since \d/u);
  assert.equal(await button("Retire").count(), 0);
  assert.match(run("why", "broken"), /3 fail their checks \(.* ago\)/u);
});

testInTab("protected instances are silent in the lists and on the overview", async ({ page, open, row }) => {
  await addProtectedService();
  await open("services");
  assert.match(await row("feed").innerText(), /3 silent/u);
  await open("");
  assert.match(await page.locator('a.card[href="#/services"]').innerText(), /3 silent/u);
});

testInTab("a replica without a rank is ineligible, and its election is degraded", async ({ context, page, open, appears, row }) => {
  run("policy", "election", "db", "--replicas", "a,b,c");
  for (const [id, rank] of [["a", 9], ["b", 5]]) keepRunning(context, "elect", "db", "--id", id, "--rank-command", `echo ${rank}`, "--", "sleep", "100");
  keepRunning(context, "elect", "db", "--id", "c", "--", "sleep", "100");
  await until(async () => {
    const { vacant, candidates } = await call("/v1/elections/leader", { name: "db", detail: true });
    return !vacant && candidates.length === 2;
  });

  await open("elections/db");
  await appears("cannot fail over");
  assert.match(await row(/^c/u).innerText(), /ineligible\s+has no rank function/u);
  assert.match(run("show", "db"), /^c .* no \(has no rank function/mu);
  await open("");
  await page.locator('a.card[href="#/elections"]').getByText("1 degraded").waitFor();
});

testInTab("the search finds a session's ID, a process and a leader's address", async ({ open, appears, row }) => {
  const labels = { host: "worker-9", pid: "4711" };
  const session = await openSession(labels);
  await call("/v1/locks/acquire", { locks: [{ name: "export" }], session_id: session, owner_id: "main", labels });
  await stand("cache", "first", { value: "10.4.0.9:6379" });
  const id = hex(session);

  for (const [words, name] of [["worker-9:4711", "export"], ["worker-9:4711", id], ["10.4.0.9:6379", "cache"]]) {
    await open(`search/${words}`);
    await row(name).waitFor();
  }
  await open(`search/${id}`);
  await appears("Remaining TTL");
});

testInTab("a session's form counts one key in the singular", async ({ open, press, form }) => {
  const session = await openSession();
  await put("attached", "", session);
  await open(`sessions/${hex(session)}`);
  await press("Kill");
  assert.match(await form(), /deletes its 1 key\./u);
});

testInTab("a lock delay has its holder and its remaining time, also on a semaphore", async ({ open, appears, row }) => {
  const permit = { locks: [{ name: "pool", mode: "LOCK_MODE_PERMITS", permits: 1, capacity: 3 }], delay_s: 3600 };
  await acquire("pool", "survivor", permit);
  for (const [name, more] of [["slow", { delay_s: 3600 }], ["pool", permit]]) {
    await acquire(name, "victim", more);
    const { token } = (await call("/v1/locks/inspect", { name })).holders.find(({ owner_id }) => owner_id === "victim");
    await call("/v1/locks/break", { name, token });
    await call("/v1/locks/release", { name, token });
  }

  await open("locks");
  await row("slow").getByText(/lock delay for another (1h|5\dm\w*), because holder victim was revoked/u).waitFor();
  assert.match(run("ls", "locks"), /^slow .*delayed (1h|5\dm)\w* \(holder victim lost\)/mu);
  await open("locks/pool");
  await appears(/held by survivor.*New grants wait for a lock delay for another/u);
});

testInTab("no subject is green beside its own problem", async ({ page, open, row, appears }) => {
  for (const name of ["alpha", "stuck"]) await stand(name, "first", { labels: { host: "stuck" } });
  await acquire("stuck", "first");
  await put("once/stuck", JSON.stringify({ slot: 60, state: "succeeded" }));
  const codes = ["election-vacant", "lock-long-wait", "job-overdue", "host-drain-incomplete"];
  const problems = codes.map((code) => ({ code, severity: "error", kind: code.split("-")[0], name: "stuck", message: "it is stuck", remedy: "look" }));
  await page.route("**/v1/problems/list", (route) => route.fulfill({ json: { problems } }));

  for (const kind of ["elections", "locks", "jobs", "hosts"]) {
    await open(kind);
    await page.getByRole("heading", { name: kind }).waitFor();
    await row(/^stuck/u).locator(".state.bad").waitFor();
    if (kind === "elections") assert.equal(await page.locator("tbody th").first().innerText(), "stuck");
    await open(`${kind}/stuck`);
    await appears("Equivalent commands");
    await appears("It is stuck.");
    assert.equal(await page.locator(".summary .good").count(), 0, kind);
  }
});

testInTab("a host is drained only when it can be rebooted", async ({ page, open, appears }) => {
  const labels = { host: "patched" };
  const state = (text) => page.locator(".summary .state", { hasText: text }).waitFor();
  await register("mail", "one", { labels });
  const sessions = [await stand("spool", "only", { labels }), await acquire("spool", "main", { labels })];
  run("drain", "--host", "patched", "--keep", "--services-only");

  await open("hosts/patched");
  await state("still leads");
  await appears("0 of 1 instance receives traffic.");
  await expire(sessions[0]);
  await state("still holds locks");
  await expire(sessions[1]);
  await state("draining");
  await call("/v1/registry/deregister", { service: "mail", id: "one", incarnation: 1 });
  await state("drained");
});

testInTab("a killed or unknown session is not said to have expired", async ({ open, appears, row }) => {
  const session = await stand("shot", "first");
  await expire(session);
  await open("elections/shot");
  assert.match(await row("first").innerText(), /session expired or killed/u);
  await open(`sessions/${hex(session)}`);
  await appears("The session was killed");
  await open("sessions/1234");
  await appears("or never existed");
});

testInTab("a lock's history is searched by token", async ({ page, open }) => {
  await expire(await acquire("ledger", "first"));
  await acquire("ledger", "second");
  const { holders: [{ token }] } = await call("/v1/locks/inspect", { name: "ledger" });
  await open(`locks/ledger?history-filter=${token}`);
  assert.equal(await page.getByRole("region", { name: "History" }).locator("tbody th").innerText(), "second");
});

testInTab("Access shows roles without users, ranges, new users, and who writes internal keys", async ({ page, open, appears, row }) => {
  run("role", "add", "ranged");
  await call("/v3/auth/role/grant", { name: "ranged", perm: { key: btoa("a"), range_end: btoa("m") } });
  await open("access?key=/_tenure/lock/a");
  assert.match(await row("ranged").innerText(), /read a to m \(exclusive\)/u);

  run("user", "add", "root:secret", "--role", "root");
  await page.getByRole("rowheader", { name: "root" }).first().waitFor();
  await appears("root can read this key. Only the server can write this key.");
});

testInTab("the list of sessions has their IDs and what they hold", async ({ open, row }) => {
  const session = await stand("audit", "auditor");
  await call("/v1/locks/acquire", { locks: [{ name: "books" }], session_id: session, owner_id: "main" });
  await open("sessions");
  assert.match(await row("auditor:4211").innerText(), new RegExp(`${hex(session)}\\s+audit\\s+books`, "u"));
});

testInTab("candidates are listed by their chances, with a replica that does not run", async ({ page, open, row }) => {
  await stand("ranked", "leader");
  await stand("ranked", "unfit", { ineligible: true, priority: 9 });
  await stand("ranked", "fit");
  await call("/v1/elections/policy", { name: "ranked", set: { replicas: { ids: ["leader", "unfit", "fit", "absent"] } } });
  assert.equal(await leaderOf("ranked"), "leader");

  await open("elections/ranked");
  assert.match(await row("absent").innerText(), /not running/u);
  assert.deepEqual(await page.getByRole("region", { name: "Candidates" }).locator("tbody th").allTextContents(), ["fit", "unfit", "absent"]);
});

testInTab("an instance in a crash loop is not grey", async ({ open, row }) => {
  await register("looping", "steady");
  await register("looping", "crashing");
  await call("/v1/registry/deregister", { service: "looping", id: "crashing", incarnation: 1, failure: "exit code 1" });
  await register("looping", "crashing", { health: "STARTING", incarnation: 2 });
  await open("services/looping");
  await row("crashing").locator(".state.doubtful", { hasText: "starting" }).waitFor();
});

testInTab("a lock is listed under its machine if that has several host labels", async ({ open, row }) => {
  for (const host of ["blue", "green"]) await register("paint", host, { labels: { host }, machine: "metal" });
  await acquire("brush", "main", { labels: { host: "metal" } });
  await open("hosts?filter=brush");
  assert.match(await row("brush").innerText(), /^metal/u);
});

testInTab("a job's period and failure are worded plainly", async ({ page, open }) => {
  await put("once/daily", JSON.stringify({ slot: 86_400, period_s: 86_400, state: "failed", exit_code: 3 }));
  await open("jobs/daily");
  await page.locator(".summary .state", { hasText: "failed: exit code 3" }).waitFor();
  await page.locator("dd").getByText("1d", { exact: true }).waitFor();
});

// This test comes last, because its elections slow down other pages.
testInTab("the list of elections has more than 800", async ({ open, appears }) => {
  const numbers = Array(850).keys();
  const worker = async () => {
    for (const number of numbers) await call("/v1/elections/policy", { name: `shard/${number}`, set: { settle_s: 1 } });
  };
  await Promise.all(Array.from({ length: 32 }, worker));
  await open("elections?filter=shard");
  await appears("Showing 200 of 850.");
});
