/** Tests that a state has the same name on every page and on the command line, and that names are found. */

import assert from "node:assert/strict";

import { call, keepRunning, openSession, put, register, run, stand, until } from "./cluster.mjs";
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

testInTab("a service whose new instances mostly fail is not healthy", async ({ page, open, row }) => {
  await register("alright", "one");
  await register("rollout", "old");
  await failFromStart("rollout", 9);
  await open("services");
  assert.equal(await row("rollout").locator('[data-title="State"]').innerText(), "▲ 9 failing");
  assert.equal(await page.locator("tbody th").first().innerText(), "rollout");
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
  const id = BigInt.asUintN(64, BigInt(session)).toString(16);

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
  await open(`sessions/${BigInt.asUintN(64, BigInt(session)).toString(16)}`);
  await press("Kill");
  assert.match(await form(), /deletes its 1 key\./u);
});

testInTab("the list of elections has more than 800", async ({ open, appears }) => {
  const numbers = Array(850).keys();
  const worker = async () => {
    for (const number of numbers) await call("/v1/elections/policy", { name: `shard/${number}`, set: { settle_s: 1 } });
  };
  await Promise.all(Array.from({ length: 32 }, worker));
  await open("elections?filter=shard");
  await appears("Showing 200 of 850.");
});
