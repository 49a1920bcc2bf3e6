// Closing asks code to stop, and takes no grant away.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { ClosedError, LostError } from "../src/index.js";
import { connect, ENDPOINTS, fault, program, proxy, stateOf, unique, until } from "./fixture.js";

const HOURLY = { perMs: 3_600_000 };

test("code that outlasts close keeps its grants and is served, and then the session ends", async (t) => {
  const paths: string[] = [];
  const db = connect(t, await proxy(t, (path) => void paths.push(path)), { ttlMs: 4000 });
  const name = unique();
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

test("close leaves a handle to expire, names it, and releases the lock of a callback", async (t) => {
  const warnings: string[] = [];
  const paths: string[] = [];
  const endpoint = await proxy(t, (path) => void paths.push(path));
  const db = connect(t, endpoint, { ttlMs: 6000, onWarning: (text) => warnings.push(text) });
  const other = connect(t);
  const handle = await db.locks.acquire(unique());
  const name = unique();

  const request = db.locks.request(name, async () => {
    await db.close({ graceMs: 0 });
    assert.ok(handle.signal.aborted && handle.remainingMs > 0);
  });
  await assert.rejects(request, LostError);
  await until(() => handle.remainingMs === 0, 20);

  assert.match(warnings.join(), new RegExp(`${handle.name} is left to expire`));
  assert.ok(await other.locks.request(name, { ifAvailable: true }, Boolean));
  assert.equal(await other.locks.acquire(handle.name, { ifAvailable: true }), null);
  await other.locks.request(handle.name, { waitMs: 60_000 }, () => {});
  assert.ok(!paths.includes("/v1/sessions/close"));
});

test("a handle can be released while close waits", async (t) => {
  const warnings: string[] = [];
  const db = connect(t, ENDPOINTS, { ttlMs: 600_000, onWarning: (text) => warnings.push(text) });
  const handle = await db.locks.acquire(unique());
  const closing = db.close({ graceMs: 1000 });

  await once(handle.signal, "abort");
  assert.ok(await handle.release());
  await closing;
  assert.deepEqual(warnings, []);
  assert.ok(await connect(t).locks.request(handle.name, { ifAvailable: true }, Boolean));
});

test("a job that close has asked to stop fails, although it has not noticed", async (t) => {
  const db = connect(t);
  const name = unique();
  const result = db.locks.once(name, HOURLY, () => db.close({ graceMs: 0 }));

  await assert.rejects(result, /LostError.*the client was closed/);
  assert.equal(await stateOf(name), "FAILED");
});

test("a job that returns within the grace period of close is not asked to stop", async (t) => {
  const db = connect(t);
  const name = unique();
  await db.locks.once(name, HOURLY, async (lock) => {
    await db.close();
    lock.check();
  });

  assert.equal(await stateOf(name), "SUCCEEDED");
});
