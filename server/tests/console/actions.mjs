/** Tests that an action changes what its form has shown, and that its outcome says what is true afterwards. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";

import { call, expire, fault, hex, keepRunning, leaderOf, openSession, register, run, stand, until } from "./cluster.mjs";
import { testInTab } from "./tab.mjs";

const instancesOf = async (service) => (await call("/v1/registry/lookup", { services: { service } })).instances;
const routable = async (service) => (await instancesOf(service)).filter((one) => one.routable).map(({ registration }) => registration.id);

testInTab("the forms warn of an election that cannot fail over, and its transfer is refused", async ({ context, open, appears, press, submit, form, outcome }) => {
  run("policy", "election", "db", "--replicas", "a,b,c");
  for (const [id, rank] of [["a", 9], ["b", 5]]) keepRunning(context, "elect", "db", "--id", id, "--rank-command", `echo ${rank}`, "--", "sleep", "100");
  await until(() => leaderOf("db"));
  await open("elections/db");
  await appears("cannot fail over");

  await press("Depose");
  assert.match(await form(), /cannot fail over: without a, 1 of 2/u);
  await press("Transfer leadership");
  assert.match(await form(), /cannot fail over/u);
  await submit();
  assert.match(await outcome(), /The quorum needs the leader/u);
  assert.equal(await leaderOf("db"), "a");

  // A replica without a rank cannot stand in for the leader.
  keepRunning(context, "elect", "db", "--id", "c", "--", "sleep", "100");
  await until(async () => (await call("/v1/elections/leader", { name: "db", detail: true })).candidates.length === 2);
  assert.throws(() => run("transfer", "db", "--to", "b"), /quorum needs the leader/u);
});

testInTab("a transfer whose quorum has just died leaves the leader alone", async ({ context, open, press, row, submit, outcome }) => {
  run("policy", "election", "trio", "--replicas", "a,b,c");
  const replicas = [["a", 9], ["b", 5], ["c", 4]].map(([id, rank]) => keepRunning(context, "elect", "trio", "--id", id, "--ttl", "10m", "--rank-command", `echo ${rank}`, "--", "sleep", "100"));
  await until(async () => (await leaderOf("trio")) && (await call("/v1/elections/leader", { name: "trio", detail: true })).candidates?.length === 2);
  const leader = await leaderOf("trio");
  const [target, victim] = ["a", "b", "c"].filter((id) => id !== leader);

  await open("elections/trio");
  await press("Transfer leadership", row(new RegExp(`^${target}`, "u")));
  replicas["abc".indexOf(victim)].kill("SIGKILL");
  await submit();
  assert.match(await outcome({ timeout: 60_000 }), /The quorum needs the leader.*No changes were made/u);
  assert.equal(await leaderOf("trio"), leader);
});

testInTab("Kill names what the session holds, and warns of a vacancy", async ({ open, press, submit, form, outcome }) => {
  const [shown, typed] = [await stand("lone", "only"), await stand("single", "only")];
  for (const [session_id, name] of [[shown, "nightly"], [typed, "weekly"]]) await call("/v1/locks/acquire", { locks: [{ name }], session_id, owner_id: "main" });
  await open(`sessions/${hex(shown)}`);
  await press("Kill");
  assert.match(await form(), /It stops leading lone\. It loses nightly\. Nobody will lead lone, which cannot fail over: no other candidate stands\./u);
  await submit();
  assert.match(await outcome(), /lone has no leader now/u);

  const { stdout, stderr } = spawnSync(process.env.TENURE, ["kill", hex(typed)], { encoding: "utf8" });
  assert.equal(stdout, "killed\n");
  assert.match(stderr, /holds weekly\n.*leads single\n.*election single cannot fail over: no other candidate stands/u);
});

testInTab("Depose without another candidate says that nobody will lead", async ({ open, press, form }) => {
  await stand("sole", "only");
  await open("elections/sole");
  await press("Depose");
  assert.match(await form(), /Nobody will lead sole/u);
  assert.doesNotMatch(await form(), /candidate below/u);
});

testInTab("a job is triggered, paused and resumed", async ({ context, page, open, appears, press, submit, outcome }) => {
  keepRunning(context, "job", "serve", "report", "--cron", "@yearly", "--", "true");
  await open("jobs/report");
  await press("Trigger");
  await submit();
  await page.locator(".summary", { hasText: "succeeded" }).waitFor();

  await press("Pause");
  await page.keyboard.type("bad data\n");
  await appears("by console: bad data");
  assert.match(await page.locator(".summary").first().innerText(), /paused/u);
  assert.equal(await page.getByText("Next slots").count(), 0);
  await press("Resume");
  await submit();
  assert.equal(await outcome(), "report was resumed.");
  assert.equal((await call("/v1/jobs/inspect", { name: "report" })).schedule.pause, undefined);
});

/** Declares a job without a runner, and pauses it once a slot is due. */
async function pauseWithDueSlot(context, name) {
  const statusOf = async () => (await call("/v1/jobs/inspect", { name })).schedule;
  const runner = keepRunning(context, "job", "serve", name, "--cron", "* * * * * *", "--", "true");
  await until(statusOf);
  runner.kill("SIGKILL");
  await until(async () => (await statusOf()).unstarted_slot && !(await statusOf()).runners);

  // A due slot outlasts a change of the schedule. The lock keeps the new runner from starting it.
  await call("/v1/locks/acquire", { locks: [{ name }], session_id: await openSession(), owner_id: "main" });
  const yearly = keepRunning(context, "job", "serve", name, "--cron", "@yearly", "--", "true");
  await until(async () => (await statusOf()).schedule.cron === "@yearly");
  yearly.kill("SIGKILL");
  return run("job", "pause", name);
}

testInTab("Resume says that a slot from before the pause is due at once", async ({ context, open, appears, press, form }) => {
  assert.match(await pauseWithDueSlot(context, "late"), /the unstarted slot \S+ is due once the job is resumed/u);
  await open("jobs/late");
  await press("Resume");
  assert.match(await form(), /late is due at once, for its slot of/u);
  await appears("Not started");
  assert.match(run("job", "resume", "late"), /the unstarted slot \S+ is due now/u);
});

testInTab("a button keeps its place and the focus when another one appears", async ({ context, page, open, button }) => {
  const serve = () => keepRunning(context, "job", "serve", "steady", "--cron", "@yearly", "--", "true");
  const first = serve();
  await open("jobs/steady");
  await button("Trigger").waitFor();
  first.kill("SIGKILL");
  await button("Trigger").waitFor({ state: "detached" });
  await button("Pause").focus();
  const { x } = await button("Pause").boundingBox();

  serve();
  await button("Trigger").waitFor();
  assert.equal(await page.locator(":focus").innerText(), "Pause");
  assert.equal((await button("Pause").boundingBox()).x, x);
});

testInTab("an action whose page is left before its request says why it was not done", async ({ context, page, open, press, submit, outcome }) => {
  keepRunning(context, "job", "serve", "left", "--cron", "@yearly", "--", "true");
  await open("jobs/left");
  await press("Pause");
  const { promise: hasLeft, resolve } = Promise.withResolvers();
  await page.route("**/v1/jobs/inspect", (route) => hasLeft.then(() => route.fallback()));
  await submit();
  await page.getByRole("link", { name: "Locks", exact: true }).click();
  await page.locator("form.action").waitFor({ state: "detached" });
  resolve();
  assert.equal(await outcome(), '"Pause" was not done, because its form was closed first.');
  assert.equal((await call("/v1/jobs/inspect", { name: "left" })).schedule.pause, undefined);
});

testInTab(
  "the pages name the time zone of their times",
  async ({ open, appears }) => {
    await open("jobs");
    await appears("Times in America/Los_Angeles");
  },
  () => ({ timezoneId: "America/Los_Angeles" }),
);

testInTab("a transfer is followed for as long as it runs", async ({ page, open, press, submit, outcome }) => {
  await stand("slow", "old");
  const session = await stand("slow", "new");
  await page.clock.install();
  await open("elections/slow");
  await press("Transfer leadership");
  await Promise.all([page.waitForRequest("**/v1/elections/transfer"), submit()]);

  // The server waits for a renewal of the target's session, or for its end.
  await page.clock.fastForward("00:30");
  await expire(session);
  assert.match(await outcome(), /new has left or died|has withdrawn/u);
});

testInTab("a host's drain moves its leader, and names an election without a successor", async ({ context, open, press, submit, form, outcome }) => {
  const elect = (name, id, host) => keepRunning(context, "elect", name, "--id", id, "--label", `host=${host}`, "--", "sleep", "100");
  for (const name of ["movable", "lonely"]) elect(name, "first", "patched");
  await until(async () => (await leaderOf("movable")) && leaderOf("lonely"));
  elect("movable", "second", "spare");
  await until(async () => (await call("/v1/elections/leader", { name: "movable", detail: true })).candidates);

  await open("hosts/patched");
  await press("Drain host");
  assert.match(await form(), /Leadership of movable will pass.*Leadership of lonely stays, because no other host/u);
  await submit();
  assert.match(await outcome(), /second is the leader of movable\. lonely still depends on this host.*none stands/u);
  assert.deepEqual([await leaderOf("movable"), await leaderOf("lonely")], ["second", "first"]);
});

testInTab("the end of a host's drain leaves an instance's own drain alone", async ({ page, open, appears, press, row, submit, form, outcome }) => {
  for (const id of ["web-11", "web-12"]) await register("web", id, { labels: { host: "rack" } });
  await open("hosts/rack");
  await press("Drain", row("web-12"));
  await page.keyboard.type("bad disk\n");
  await appears("1 of 2 instances receive traffic.");
  await press("Drain host");
  await submit();
  await appears("0 of 2 instances receive traffic.");

  await press("End host drain");
  const said = await form();
  await submit();
  await outcome();
  assert.deepEqual(await routable("web"), ["web-11"]);
  assert.match(said, /stay drained: web-12 of web/u);
});

testInTab("an instance is drained although its note changes", async ({ open, press, submit, outcome }) => {
  await register("clock", "clock-1", { health: "CRITICAL", note: "failed at 10:00" });
  await open("services/clock");
  await press("Drain");
  await register("clock", "clock-1", { health: "CRITICAL", note: "failed at 10:01", sequence: 1 });
  await submit();
  assert.equal(await outcome(), "clock-1 is draining.");
});

testInTab("a host's drain is refused if an instance has registered since the form was opened", async ({ open, press, submit, outcome }) => {
  await register("api", "api-1", { labels: { host: "busy" } });
  await open("hosts/busy");
  await press("Drain host");
  await register("api", "api-2", { labels: { host: "busy" } });
  await submit();
  assert.match(await outcome(), /has changed\. No changes were made/u);
  assert.deepEqual(await routable("api"), ["api-1", "api-2"]);
});

testInTab("the forms warn of taking out a service's last routable instance", async ({ open, press, form }) => {
  await register("solo", "solo-1");
  await open("services/solo");
  for (const action of ["Drain", "Start maintenance"]) {
    await press(action);
    assert.match(await form(), /No other instance serves solo\./u);
  }
});

testInTab("breaking one of two shared holders promises the lock to no waiter", async ({ open, appears, press, form }) => {
  const acquire = async (owner_id, mode) => call("/v1/locks/acquire", { locks: [{ name: "table", mode }], session_id: await openSession(), owner_id });
  for (const reader of ["first", "second"]) await acquire(reader, "LOCK_MODE_SHARED");
  const waiting = acquire("writer");
  await open("locks/table");
  await appears("Queue: 1 waiter");
  await press("Break");
  const said = await form();

  for (const { session_id } of (await call("/v1/locks/inspect", { name: "table" })).holders) await expire(session_id);
  await waiting;
  assert.match(said, /1 other holder keeps it\. writer is first in the queue\./u);
});

testInTab("a removal that would cost the quorum is reported as refused", async ({ context, page, open, appears, press, row, outcome }) => {
  fault("kill", "2");
  context.after(() => fault("start", "all"));
  await open("members");
  await appears("2 of 3 voting members up");
  // The leader takes longer to count a member as disconnected.
  await until(() => call("/v3/cluster/member/add", { peerURLs: ["http://127.0.0.1:1"] }).then(({ member }) => call("/v3/cluster/member/remove", { ID: member.ID }).then(() => false), (error) => /unhealthy/u.test(error)));

  await press("Remove", row("m1"));
  await page.keyboard.type("m1\n");
  assert.equal(await outcome(), "The request was refused: unhealthy cluster.");
});
