// Requests to stop a leader, and their report to the server.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import type { Held } from "../src/index.js";
import { connect, FIRST, post, proxy, refuse, unique, until } from "./fixture.js";

interface State {
  term?: { stopping?: unknown };
  candidates?: unknown[];
}

function stateOf(name: string): Promise<State> {
  return post<State>("/v1/elections/leader", { name, detail: true });
}

function awaitReport(name: string): Promise<void> {
  return until(async () => (await stateOf(name)).term?.stopping, 20);
}

/** Starts a transfer to a new candidate, which resigns as soon as it is elected. */
async function transfer(t: TestContext, name: string): Promise<void> {
  connect(t)
    .election(name)
    .lead("", { id: "other" })
    .then((term) => term.release())
    .catch(() => {});
  await until(async () => (await stateOf(name)).candidates);

  // The response is a stream that lasts as long as the transfer.
  const body = JSON.stringify({ name, transfer_id: "t", to_candidate_id: "other", deadline_s: 60 });
  const response = await fetch(`http://${FIRST}/v1/elections/transfer`, { method: "POST", body });
  assert.ok(response.ok);
  await response.body?.cancel();
}

test("a handover without a listener asks the leader to stop, and leaves its term valid", async (t) => {
  const db = connect(t);
  const lock = await db.locks.acquire(unique());
  await using term = await db.election(unique()).lead("");
  await transfer(t, term.name);

  await until(() => term.signal.aborted, 20);
  assert.throws(() => term.check(), /LostError.*handover to other/);
  await awaitReport(term.name);
  assert.ok(term.remainingMs > 0);
  await term.kv.put(term.name, "late");
  lock.check();
  assert.equal(await new Promise((resolve) => term.onReleaseRequested(resolve)), "other");
});

test("a handover with a listener is reported, and only the listener is told", async (t) => {
  await using term = await connect(t).election(unique()).lead("");
  const heard = new Promise((resolve) => term.onReleaseRequested(resolve));
  await transfer(t, term.name);

  assert.equal(await heard, "other");
  await awaitReport(term.name);
  term.check();
});

test("a campaign stands again after a handover, whose term has not failed", async (t) => {
  const name = unique();
  const stop = new AbortController();
  const terms: Held[] = [];
  const campaign = connect(t)
    .election(name)
    .run("", { signal: stop.signal }, async (term) => {
      if (terms.push(term) > 1) return stop.abort();
      await once(term.signal, "abort");
      await term.fail();
    });
  await until(() => terms[0]);
  await transfer(t, name);

  await until(() => terms[1], 20);
  await campaign;
  assert.doesNotMatch(JSON.stringify(await post("/v1/elections/history", { name })), /"failed":true/);
});

test("the stop of a campaign is reported once, through an outage, and keeps the term", async (t) => {
  let isDown = true;
  let refusals = 0;
  let reports = 0;
  const endpoint = await proxy(t, (path, response) => {
    if (!path.endsWith("/update-candidate")) return false;
    if (isDown) refusals++;
    else reports++;
    return isDown && refuse(response, "elsewhere");
  });
  const db = connect(t, endpoint, { timeoutMs: 2000 });
  const stop = new AbortController();

  await db.election(unique()).run("", { signal: stop.signal }, async (term) => {
    stop.abort();
    await until(() => refusals, 20);
    await sleep(2500); // The outage outlasts the timeout of a call.
    isDown = false;

    await awaitReport(term.name);
    await transfer(t, term.name);
    await new Promise((resolve) => term.onReleaseRequested(resolve));
    assert.ok(term.signal.aborted && term.remainingMs > 0);
  });
  assert.equal(reports, 1);
});

test("a report without a response neither delays the closing nor is logged", async (t) => {
  const warnings: string[] = [];
  let isReporting = false;
  const endpoint = await proxy(t, (path) => path.endsWith("/update-candidate") && (isReporting = true));
  const db = connect(t, endpoint, { timeoutMs: 600_000, onWarning: (text) => warnings.push(text) });
  const term = await db.election(unique()).lead("");
  const shutdown = db.shutdown();

  await until(() => isReporting, 20);
  await Promise.all([term.release(), shutdown]);
  assert.deepEqual(warnings, []);
});
