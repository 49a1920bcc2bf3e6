// "Shutting down" in docs/internals/holder-protocol.md.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { ClosedError, type Held, LostError, type Tenure } from "../src/index.js";
import { Latch, waitAny } from "../src/latch.js";
import {
  block,
  connect,
  fault,
  post,
  program,
  proxy,
  refuse,
  ROOT,
  stateOf,
  unique,
  until,
} from "./fixture.js";

const AMPLE = { graceMs: 600_000 };
const DAILY = { perMs: 86_400_000 };
const STOPPED = /LostError.*the client was closed/;

/** Starts a job that continues with `rest` once `resume` is called. */
async function startJob(db: Tenure, rest: (lock: Held) => unknown = () => {}) {
  const resumed = new Latch();
  const started = new Latch();
  const result = db.locks.once(unique(), DAILY, async (lock) => {
    started.set(lock);
    await waitAny([resumed]);
    return rest(lock);
  });

  await Promise.race([waitAny([started]), result]);
  return { lock: started.reason as Held, result, resume: () => resumed.set() };
}

async function routable(service: string): Promise<string> {
  type Response = { instances?: { routable?: boolean }[] };
  const { instances = [] } = await post<Response>("/v1/registry/lookup", { services: { service } });
  return instances.map((one) => one.routable ?? false).join();
}

test("a job that ends within the grace period is undisturbed, takes inner locks, and succeeds", async (t) => {
  const db = connect(t);
  const blocker = await connect(t).locks.acquire(unique());
  const job = await startJob(db, async (lock) => {
    await db.locks.request(blocker.name, (inner) => inner.kv.put(inner.name, ""));
    lock.signal.throwIfAborted();
  });

  const shutdown = db.shutdown(AMPLE);
  job.resume();
  await fault("queued", blocker.name, "1");
  await blocker.release();
  await shutdown;

  assert.ok((await job.result).ran);
  assert.equal(await stateOf(job.lock.name), "SUCCEEDED");
});

test("a job that is asked to stop keeps its lock, and fails although it has not noticed", async (t) => {
  const db = connect(t);
  const job = await startJob(db, (lock) => lock.kv.put(lock.name, "late"));

  await Promise.all([db.shutdown(AMPLE), db.shutdown({ graceMs: 10 })]);
  assert.equal(await connect(t).locks.acquire(job.lock.name, { ifAvailable: true }), null);
  job.resume();

  await assert.rejects(job.result, STOPPED);
  assert.equal(await stateOf(job.lock.name), "FAILED");
});

test("after the grace period, a job's signal aborts, and it gets no further lock", async (t) => {
  const db = connect(t);
  const job = await startJob(db, async ({ signal }) => {
    await assert.rejects(sleep(600_000, null, { signal }), { name: "AbortError" });
    await assert.rejects(db.locks.acquire(unique()), ClosedError);
  });

  job.resume();
  await Promise.all([db.shutdown({ graceMs: 50 }), assert.rejects(job.result, STOPPED)]);
  assert.equal(await stateOf(job.lock.name), "FAILED");
});

test("check notices the end of the grace period while the event loop is blocked", async (t) => {
  const db = connect(t);
  const lock = await db.locks.acquire(unique());
  const shutdown = db.shutdown({ graceMs: 20 });

  block(30);
  assert.throws(() => lock.check(), STOPPED);
  await Promise.all([lock.release(), shutdown]);
});

test("the end of the grace period does not spoil a job whose result is being recorded", async (t) => {
  const endpoint = await proxy(t, (path): void => {
    if (path === "/v1/jobs/finish") void db.shutdown({ graceMs: 0 });
  });
  const db = connect(t, endpoint);
  const name = unique();

  await db.locks.once(name, DAILY, () => {});
  assert.equal(await stateOf(name), "SUCCEEDED");
});

test("shutdown ends waiters and leaders at once, and starts nothing new", async (t) => {
  const db = connect(t);
  const job = await startJob(db);
  const term = await db.election(unique()).lead("");
  const waiters = [db.locks.acquire(job.lock.name), db.election(term.name).lead("", { id: "second" })];
  await fault("queued", job.lock.name, "1");

  const shutdown = db.shutdown(AMPLE);
  const requests = [
    db.locks.acquire(unique()),
    db.locks.once(unique(), DAILY, () => {}),
    db.election(unique()).run("", () => {}),
    db.register(unique(), { host: "127.0.0.1", port: 80 }),
  ];
  await Promise.all([...waiters, ...requests].map((call) => assert.rejects(call, ClosedError)));
  assert.throws(() => term.check(), STOPPED);
  job.lock.check();

  job.resume();
  await Promise.all([job.result, term.release(), shutdown]);
  await assert.rejects(db.kv.get("a"), ClosedError);
});

test("the holder of a handle takes further locks until it releases the handle", async (t) => {
  const db = connect(t);
  const job = await startJob(db);
  const handle = await db.locks.acquire(unique());
  const shutdown = db.shutdown(AMPLE);

  await db.locks.request(unique(), () => handle.check());
  await assert.rejects(db.election(unique()).lead(""), ClosedError);
  const waiting = assert.rejects(db.locks.acquire(job.lock.name), ClosedError);
  await fault("queued", job.lock.name, "1");
  await handle.release();
  await waiting;

  job.resume();
  await Promise.all([job.result, shutdown]);
});

test("a handle admits no request of a later tick of the same timer", async (t) => {
  const db = connect(t);
  const results: unknown[] = [];
  const record = (result: unknown): void => void results.push(result);
  let isDue = true;
  const timer = setInterval(() => {
    if (isDue) db.locks.acquire(unique()).then(record, record);
    isDue = false;
  }, 1);
  t.after(() => clearInterval(timer));
  await until(() => results[0]);
  const handle = results[0] as Held;

  const shutdown = db.shutdown(AMPLE);
  isDue = true;
  await until(() => results[1]);
  assert.ok(results[1] instanceof ClosedError);
  await Promise.all([handle.release(), shutdown]);
});

test("neither a term nor another client's lock admits a request during a shutdown", async (t) => {
  const db = connect(t);
  const job = await startJob(db);
  await connect(t).locks.acquire(unique());
  let shutdown: Promise<void> | undefined;
  let refusal: unknown;

  await db.election(unique()).run("", async () => {
    shutdown = db.shutdown(AMPLE);
    refusal = await db.locks.request(unique(), () => {}).catch((error: unknown) => error);
  });
  assert.ok(refusal instanceof ClosedError);

  job.resume();
  await Promise.all([job.result, shutdown]);
});

test("shutdown does not wait for the callback that calls it, and the process then exits", async () => {
  const name = unique();
  await program(`await db.locks.once("${name}", { perMs: 1000 }, () => db.shutdown({ graceMs: 600_000 }));`);
  assert.equal(await stateOf(name), "SUCCEEDED");
});

test("close ends the grace period of a shutdown", async (t) => {
  const db = connect(t);
  const job = await startJob(db);
  const shutdown = db.shutdown(AMPLE);
  await db.close({ graceMs: 0 });

  job.resume();
  await Promise.all([assert.rejects(job.result, LostError), shutdown]);
});

test("an instance is drained despite a failed attempt and min_available, and removed last", async (t) => {
  let refusals = 1;
  const endpoint = await proxy(
    t,
    (path, response) => path.endsWith("/set-instance") && refusals-- > 0 && refuse(response, "elsewhere"),
  );
  const db = connect(t, endpoint);
  const service = unique();
  await post("/v1/registry/set-policy", { service, policy: { min_available: 1 } });
  await db.register(service, { host: "127.0.0.1", port: 80, ttlMs: 600_000 });
  const job = await startJob(db);

  const shutdown = db.shutdown(AMPLE);
  await until(async () => (await routable(service)) === "false");
  job.resume();
  await Promise.all([job.result, shutdown]);
  assert.equal(await routable(service), "");
});

test("a drain spares the process that has taken over the id", async (t) => {
  const service = unique();
  const instance = { id: "a", host: "127.0.0.1", port: 80, ttlMs: 600_000 };
  // The takeover seems to happen between the heartbeat and the drain.
  let beats = 0;
  const alive = JSON.stringify({ header: {}, results: [{ outcome: "ALIVE" }] });
  const endpoint = await proxy(
    t,
    (path, response) => path === "/v1/registry/beat" && ++beats && response.end(alive),
  );
  const db = connect(t, endpoint);
  const old = await db.register(service, instance);
  await connect(t).register(service, { ...instance, takeover: true });
  const job = await startJob(db);

  const shutdown = db.shutdown(AMPLE);
  await until(() => beats === 1);
  old.setHealth("passing");
  await until(() => beats === 2);
  assert.equal(await routable(service), "true");

  job.resume();
  await Promise.all([job.result, shutdown]);
});

test("an instance that the cluster has lost is not registered again during a shutdown", async (t) => {
  const lost = JSON.stringify({ header: {}, results: [{ outcome: "NOT_REGISTERED" }] });
  let registrations = 0;
  const endpoint = await proxy(t, (path, response) => {
    if (path === "/v1/registry/register") registrations++;
    return path === "/v1/registry/beat" && response.end(lost);
  });
  const db = connect(t, endpoint);
  const instance = await db.register(unique(), { host: "127.0.0.1", port: 80, ttlMs: 600_000 });
  const job = await startJob(db);

  const shutdown = db.shutdown(AMPLE);
  await until(() => instance.signal.aborted || registrations > 1);
  assert.equal(registrations, 1);

  job.resume();
  await Promise.all([job.result, shutdown]);
});

test("a lost grant gets neither a grace period nor further locks", { timeout: 60_000 }, async (t) => {
  const db = connect(t);
  const job = await startJob(db, () => db.locks.acquire(unique()));
  const shutdown = db.shutdown(AMPLE);

  await post("/v1/locks/break", { name: job.lock.name, token: String(job.lock.token), reason: "test" });
  await shutdown;
  job.resume();
  await assert.rejects(job.result, ClosedError);
});

test("a leader whose campaign was stopped is awaited until it is deposed", { timeout: 60_000 }, async (t) => {
  const db = connect(t);
  const stop = new AbortController();
  const [elected, resumed, closed] = [new Latch(), new Latch(), new Latch()];
  const campaign = db.election(unique()).run("", { signal: stop.signal }, (term) => {
    elected.set(term);
    return waitAny([resumed]);
  });
  await waitAny([elected]);

  stop.abort();
  const shutdown = db.shutdown(AMPLE).then(() => closed.set());
  assert.equal(await waitAny([closed], 5500), false);

  const { name, token } = elected.reason as Held;
  await post("/v1/elections/depose", { name, token: String(token) });
  await shutdown;
  resumed.set();
  await campaign;
});

test("the rolling restarts run the README's signal handler for NestJS", () => {
  const [handler] = /^const db = app\.get.*?^process\.on.*?$/ms.exec(
    readFileSync(`${ROOT}/README.md`, "utf8"),
  )!;
  assert.ok(readFileSync(`${ROOT}/test/acceptance/applications/orders.ts`, "utf8").includes(handler));
});
