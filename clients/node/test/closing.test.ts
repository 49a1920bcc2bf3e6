// Closing asks code to stop, and takes no grant away.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { ClosedError, type Held, LostError } from "../src/index.js";
import { connect, ENDPOINTS, fault, program, proxy, stateOf, unique, until } from "./fixture.js";

test("code that outlasts close keeps its grants and is served, and then the session ends", async (t) => {
  const paths: string[] = [];
  const db = connect(t, await proxy(t, (path) => void paths.push(path)), { ttlMs: 4000 });
  const name = unique();
  const lock = await db.locks.acquire(name);
  let hasFinished = false;

  await db.election(name).run("", async (term) => {
    await db.close({ graceMs: 0 });
    assert.throws(() => term.check(), /the client was closed/);
    await assert.rejects(db.locks.acquire(unique()), ClosedError);
    await sleep(5000);

    assert.ok(term.remainingMs > 0);
    await term.kv.put(name, "late");
    assert.deepEqual((await db.resolve(name)).all, []);
    hasFinished = true;
  });

  assert.ok(hasFinished);
  assert.equal(await connect(t).locks.acquire(name, { ifAvailable: true }), null);
  assert.ok(await lock.release());
  await until(() => paths.includes("/v1/sessions/close"));
});

test("a grant can still be lost after close", async (t) => {
  const db = connect(t, ENDPOINTS);
  const request = db.locks.request(unique(), async (lock) => {
    await db.close({ graceMs: 0 });
    await fault("break", lock.name, "test");
    await until(() => lock.remainingMs === 0);
  });
  await assert.rejects(request, /LostError.*revoked/);
});

test("a handle that is never released does not keep a closed process alive", async () => {
  const code = `await db.locks.acquire("${unique()}"); await db.close({ graceMs: 0 }); console.log("closed");`;
  assert.equal(await program(code), "closed\n");
});

const JOBS: [string, string, (lock: Held, close: () => Promise<void>) => Promise<unknown>][] = [
  ["ignores the signal", "SUCCEEDED", (lock, close) => close().then(() => lock.kv.put(lock.name, ""))],
  [
    "is past its last use of the signal",
    "SUCCEEDED",
    async (lock, close) => {
      await sleep(1, null, { signal: lock.signal });
      lock.signal.throwIfAborted();
      lock.check();
      await close();
    },
  ],
  ["polls the signal", "FAILED", ({ signal }, close) => close().then(() => signal.aborted)],
  [
    "catches a failed check",
    "FAILED",
    (lock, close) =>
      close()
        .then(() => lock.check())
        .catch(() => {}),
  ],
  ["is aborted", "FAILED", ({ signal }, close) => Promise.all([sleep(60_000, null, { signal }), close()])],
  [
    "listens to the signal",
    "FAILED",
    ({ signal }, close) => {
      signal.addEventListener("abort", () => {});
      return close();
    },
  ],
  [
    "polls a derived signal",
    "FAILED",
    ({ signal }, close) => {
      const derived = AbortSignal.any([signal]);
      return close().then(() => derived.aborted);
    },
  ],
  [
    "listens to a derived signal",
    "FAILED",
    ({ signal }, close) =>
      Promise.allSettled([sleep(60_000, null, { signal: AbortSignal.any([signal]) }), close()]),
  ],
  [
    "derives a signal late",
    "FAILED",
    ({ signal }, close) => close().then(() => AbortSignal.any([signal]).aborted),
  ],
];

for (const [behaviour, state, job] of JOBS) {
  test(`a job that ${behaviour} during close is recorded as ${state}`, async (t) => {
    const db = connect(t);
    const name = unique();
    const result = db.locks.once(name, { perMs: 3_600_000 }, (lock) =>
      job(lock, () => db.close({ graceMs: 0 })),
    );

    if (state === "FAILED") await assert.rejects(result, LostError);
    else assert.ok((await result).ran);
    assert.equal(await stateOf(name), state);
  });
}

for (const call of ["start", "finish"]) {
  test(`closing while the ${call} of a job is recorded does not spoil it`, async (t) => {
    const endpoint = await proxy(t, (path): void => {
      if (path === `/v1/jobs/${call}`) void db.close();
    });
    const db = connect(t, endpoint);
    const name = unique();

    // fetch also leaves its listener behind.
    await db.locks.once(name, { perMs: 3_600_000 }, ({ signal }) =>
      signal.addEventListener("abort", () => {}),
    );
    assert.equal(await stateOf(name), "SUCCEEDED");
  });
}
