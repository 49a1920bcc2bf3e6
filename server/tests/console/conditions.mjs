/**
 * Changes the subject of every action between its form and its confirmation. Where the API takes a condition, the subject is
 * also changed while the request is on its way.
 */

import assert from "node:assert/strict";

import { acquire, base64, call, expire, hex, keepRunning, leaderOf, openSession, put, register, run, stand, until } from "./cluster.mjs";
import { addProtectedService } from "./incident.mjs";
import { testInTab } from "./tab.mjs";

const instanceOf = async (service) => (await call("/v1/registry/lookup", { services: { service } })).instances[0];
const setInstance = (service, change) => call("/v1/registry/set-instance", { service, id: "one", ...change });
const scheduleOf = async (name) => (await call("/v1/jobs/inspect", { name }).catch(() => ({}))).schedule;
const memberList = async () => (await call("/v3/cluster/member/list", {})).members;

async function withNewHolder(name) {
  const first = await acquire(name, "first");
  const change = async () => {
    await expire(first);
    await acquire(name, "second");
  };
  const check = async () => {
    const { holders: [holder] } = await call("/v1/locks/inspect", { name });
    assert.deepEqual([holder.owner_id, holder.release_requested], ["second", undefined]);
  };
  return { path: `locks/${name}`, change, check };
}

async function withNewLeader(name) {
  const sessions = [await stand(name, "x"), await stand(name, "y"), await stand(name, "z")];
  const check = async () => assert.equal(await leaderOf(name), "y");
  return { path: `elections/${name}`, sessions, change: () => expire(sessions[0]), check };
}

/** Restarts an instance that has the setting `before`, and checks that `field` keeps its value. */
async function withRestart(name, before, field, path = `services/${name}`) {
  const labels = { host: name };
  await register(name, "one", { labels });
  if (before) await setInstance(name, before);
  const change = () => call("/v1/registry/register", { registration: { service: name, id: "one", incarnation: 2, ttl_s: 3600, labels }, takeover: true });
  return { path, change, check: async () => assert.equal(Boolean((await instanceOf(name))[field]), Boolean(before)) };
}

async function withOtherPause(name, context, isPaused) {
  keepRunning(context, "job", "serve", name, "--cron", "@yearly", "--", "true");
  await until(async () => (await scheduleOf(name))?.runner_count);
  if (isPaused) run("job", "pause", name);
  const change = () => {
    for (const verb of isPaused ? ["resume", "pause"] : ["pause", "resume"]) run("job", verb, name);
  };
  const check = async () => {
    const { run: latest, schedule } = await call("/v1/jobs/inspect", { name });
    assert.deepEqual([latest, schedule.manual_run, Boolean(schedule.pause)], [undefined, undefined, isPaused]);
  };
  return { path: `jobs/${name}`, change, check };
}

async function withRemovedLearner() {
  const { member } = await until(() => call("/v3/cluster/member/add", { peerURLs: ["http://127.0.0.1:1"], isLearner: true }).catch(() => undefined));
  const change = () => call("/v3/cluster/member/remove", { ID: member.ID });
  return { path: "members", row: "unstarted", typed: hex(member.ID), change, check: async () => assert.equal((await memberList()).length, 3) };
}

/** Each action with the request that has its condition, if there is one, and a function that prepares its subject. */
const ACTIONS = [
  ["Request release", "locks/request-release", withNewHolder],
  ["Break", "locks/break", withNewHolder],
  ["Depose", "elections/depose", withNewLeader],
  ["Transfer leadership", "elections/transfer", async (name) => ({ ...(await withNewLeader(name)), row: /^z/u })],
  ["Kill", "sessions/kill", async (name) => {
    const election = await withNewLeader(name);
    return { ...election, path: `sessions/${hex(election.sessions[1])}` };
  }],
  ["Drain", "registry/set-instance", (name) => withRestart(name, undefined, "drain")],
  ["End drain", "registry/set-instance", (name) => withRestart(name, { drain: { persistent: true } }, "drain")],
  ["Start maintenance", "registry/set-instance", (name) => withRestart(name, undefined, "maintenance")],
  ["End maintenance", "registry/set-instance", (name) => withRestart(name, { maintenance: true }, "maintenance")],
  ["Drain host", "registry/set-instance", (name) => withRestart(name, undefined, "drain", `hosts/${name}`)],
  ["End host drain", "registry/set-host-drain", async (name) => {
    await register(name, "one", { labels: { host: name } });
    const drain = (reason) => run("drain", "--host", name, "--keep", "--reason", reason);
    drain("first");
    const check = async () => assert.ok((await call("/v1/registry/host-drains", {})).drains.some(({ host, reason }) => host === name && reason === "second"));
    return { path: `hosts/${name}`, change: () => drain("second"), check };
  }],
  ["Delete", "kv/txn", async (name) => {
    await put(name, "old");
    const check = async () => assert.equal((await call("/v3/kv/range", { key: base64(name) })).kvs[0].value, base64("new"));
    return { path: `keys/${name}`, change: () => put(name, "new"), check };
  }],
  ["Trigger", "jobs/trigger", (name, context) => withOtherPause(name, context, false)],
  ["Pause", "jobs/pause", (name, context) => withOtherPause(name, context, false)],
  ["Resume", "jobs/pause", (name, context) => withOtherPause(name, context, true)],
  ["Remove", undefined, async (name) => {
    await register(name, "other");
    await register(name, "one");
    await call("/v1/registry/deregister", { service: name, id: "one", incarnation: 1, failure: "crashed" });
    const check = async () => assert.equal((await instanceOf(name)).registration.id, "one");
    return { path: `services/${name}`, change: () => register(name, "one", { incarnation: 2 }), check };
  }],
  ["Retire", "elections/delete", async (name) => {
    await expire(await stand(name, "lost"));
    return { path: `elections/${name}`, change: () => stand(name, "back"), check: async () => assert.equal(await leaderOf(name), "back") };
  }],
  ["End protection", "registry/end-protection", async () => {
    const service = await addProtectedService(`feed-${Date.now()}`);
    const check = async () => assert.equal((await call("/v1/registry/lookup", { services: { service } })).protections, undefined);
    return { path: `services/${service}`, typed: service, change: () => call("/v1/registry/end-protection", { service }), check };
  }],
  ["Make leader", undefined, async () => {
    const { leader } = await call("/v3/maintenance/status", {});
    const { name, ID } = (await memberList()).find((member) => member.ID !== leader);
    const check = async () => assert.equal((await call("/v3/maintenance/status", {})).leader, ID);
    return { path: "members", row: new RegExp(`^${name}`, "u"), change: () => run("move-leader", name), check };
  }],
  ["Promote", undefined, withRemovedLearner],
  ["Remove", undefined, withRemovedLearner],
  ["Disarm", undefined, async () => {
    const [{ ID: memberID }] = await memberList();
    const set = (action) => call("/v3/maintenance/alarm", { action, memberID, alarm: "CORRUPT" });
    await set("ACTIVATE");
    return { path: "members", change: () => set("DEACTIVATE"), check: async () => assert.equal((await set("GET")).alarms, undefined) };
  }],
];

for (const [index, [label, request, prepare]] of ACTIONS.entries()) {
  for (const moment of request ? ["form", "request"] : ["form"]) {
    testInTab(`${label} (${index}) is refused if its subject changes during its ${moment}`, async ({ context, page, open, appears, press, row, submit, outcome }) => {
      const subject = await prepare(`${moment}-${index}`, context);
      await open(subject.path);
      await press(label, subject.row && row(subject.row));

      if (moment === "form") await subject.change();
      else await page.route(`**/${request}`, (route) => Promise.resolve(subject.change()).then(() => route.continue()), { times: 1 });
      // A form whose place has gone moves to the top, without what was typed.
      if (moment === "form" && subject.typed) await appears("no longer applies");
      for (const field of await page.locator("form.action input[required]").all()) await field.fill(subject.typed);
      await submit();

      assert.match(await outcome(), /has changed|resumed meanwhile|is still in use/u);
      assert.equal(await page.locator(".outcome:not(.failed) span").count(), 0);
      await subject.check();
    });
  }
}

testInTab("a form whose holder has gone stays, and says so", async ({ open, appears, press }) => {
  const { path, change } = await withNewHolder("passed-on");
  await open(path);
  await press("Break");
  await change();
  await appears("so this form no longer applies");
  await appears("Revokes passed-on from first");
});

testInTab("a member that does not know a condition refuses the action", async ({ page, open, press, submit, outcome }) => {
  const session = await openSession();
  await page.route("**/sessions/kill", (route) => route.continue({ postData: route.request().postData().replace('"condition"', '"later_condition"') }));
  await open(`sessions/${hex(session)}`);
  await press("Kill");
  await submit();
  assert.match(await outcome(), /refused: the member runs an older version/u);
  assert.ok((await call("/v1/sessions/get", { session })).session);
});
