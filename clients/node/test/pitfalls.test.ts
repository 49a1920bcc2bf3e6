// Mistakes that other lock libraries have made. security.test.ts covers expired logins.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";

import { BusyError, ClosedError, type Held, LostError, StaleError } from "../src/index.js";
import {
  block,
  connect,
  ENDPOINTS,
  fault,
  post,
  program,
  proxy,
  refuse,
  suspend,
  unique,
  until,
} from "./fixture.js";

for (const cause of ["deposed", "expired"]) {
  test(`a term that is ${cause} never returns, and the campaign continues`, async (t) => {
    const election = connect(t, ENDPOINTS, { ttlMs: 5000 }).election(unique());
    const stop = new AbortController();
    const terms: Held[] = [];
    const running = election.run("a", { signal: stop.signal }, async (term) => {
      terms.push(term);
      await sleep(600_000, null, { signal: term.signal });
    });
    await until(() => terms[0]);

    if (cause === "expired") suspend(t, 5000);
    else await post("/v1/elections/depose", { name: election.name, token: String(terms[0]!.token) });
    await until(() => terms[1]);
    assert.ok(terms[1]!.token > terms[0]!.token);
    assert.throws(() => terms[0]!.check(), LostError);
    await assert.rejects(terms[0]!.kv.put(unique(), ""), StaleError);

    stop.abort();
    await running;
    await until(async () => !(await election.leader()));
  });
}

test("an abort after the grant neither ends it nor prevents its release", async (t) => {
  const db = connect(t);
  const name = unique();
  const stop = new AbortController();

  await db.locks.request(name, { signal: stop.signal }, async (lock) => {
    stop.abort();
    await lock.kv.put(name, "");
  });
  assert.ok(await db.locks.acquire(name, { ifAvailable: true }));
});

test("a request that is aborted while its grant is on the way holds nothing", async (t) => {
  const name = unique();
  const stop = new AbortController();
  const endpoint = await proxy(t, (path, response) => {
    if (path.endsWith("/acquire")) response.on("pipe", () => stop.abort(new Error("enough")));
  });

  await assert.rejects(
    connect(t, endpoint).locks.request(name, { signal: stop.signal }, () => assert.fail()),
    /enough/,
  );
  await connect(t).locks.acquire(name, { waitMs: 30_000 });
});

test("hanging calls delay neither renewals nor releases", async (t) => {
  const paths: string[] = [];
  const endpoint = await proxy(t, (path) => paths.push(path) && path.endsWith("/txn"));
  const db = connect(t, endpoint, { ttlMs: 9000, timeoutMs: 600_000 });
  const lock = await db.locks.acquire(unique());

  void Promise.allSettled(Array.from({ length: 200 }, () => db.kv.put("hangs", "")));
  await until(() => paths.at(-1)?.endsWith("/beat") && paths.length > 32);
  assert.ok(await lock.release());
  await until(() => paths.includes("/v1/locks/release"));
  assert.equal(paths.filter((path) => path.endsWith("/txn")).length, 32);
});

test("closing ends waiters, but does not free the lock of running code", async (t) => {
  const db = connect(t, ENDPOINTS, { ttlMs: 600_000 });
  const other = connect(t);
  const name = unique();

  const running = db.locks.request(name, async (lock) => {
    const waiting = assert.rejects(db.locks.acquire(name, { waitMs: 600_000 }), ClosedError);
    await fault("queued", name, "1");
    await db.close({ graceMs: 0 });
    await waiting;
    assert.ok(lock.signal.aborted);
    assert.equal(await other.locks.acquire(name, { ifAvailable: true }), null);
  });

  await assert.rejects(running, LostError);
  await other.locks.acquire(name, { waitMs: 30_000 });
  await until(() => db.kv.get(name).catch((error: unknown) => error instanceof ClosedError));
});

test("a process stays while it waits, also for 31 days, and exits when it is idle", async (t) => {
  const lock = await connect(t).locks.acquire(unique());
  const output = program(`
    await db.register("${lock.name}", { port: 80, check: () => true });
    await db.resolve("${lock.name}");
    await db.locks.request("${lock.name}", { waitMs: 31 * 86_400_000 }, () => console.log("granted"));
  `);

  await fault("queued", lock.name, "1");
  await lock.release();
  assert.equal(await output, "granted\n");
});

test("a blocked event loop fails the check and the request", async (t) => {
  const request = connect(t, ENDPOINTS, { ttlMs: 2000 }).locks.request(unique(), (lock) => {
    block(lock.remainingMs + 10);
    assert.throws(() => lock.check(), LostError);
    return "a result that must not count";
  });
  await assert.rejects(request, LostError);
});

test("work in synchronous steps of a quarter of the TTL keeps its lock", async (t) => {
  // The first renewal takes three steps, so acquiring the lock must take less than a fifth of the TTL.
  await connect(t, ENDPOINTS, { ttlMs: 16_000 }).locks.request(unique(), async (lock) => {
    for (let step = 0; step < 5; step++) {
      block(4000);
      await setImmediate();
      lock.check();
    }
  });
});

test("a blocked event loop does not use up the timeout of a call", async (t) => {
  const { kv } = connect(t, ENDPOINTS, { timeoutMs: 1500 });
  const write = kv.put(unique(), "");

  // The first block precedes the request, and the second its response.
  block(1600);
  for (let turn = 0; turn < 3; turn++) await setImmediate();
  block(1600);
  assert.ok((await write) > 0n);
});

for (const failure of ["hangs", "is refused"]) {
  test(`a release that ${failure} does not hide the callback's error, and is retried`, async (t) => {
    let isBroken = true;
    const endpoint = await proxy(t, (path, response) => {
      return (
        isBroken &&
        /release|end-acquisitions/.test(path) &&
        (failure === "hangs" || refuse(response, "never"))
      );
    });
    const db = connect(t, endpoint, { ttlMs: 9000, timeoutMs: 600_000 });
    const name = unique();

    await assert.rejects(
      db.locks.request(name, () => Promise.reject(new Error("own"))),
      /own/,
    );
    isBroken = false;
    await connect(t).locks.acquire(name, { waitMs: 30_000 });
  });
}

test("an owner id is used again, unless an attempt with it may still arrive", async (t) => {
  let failures = 0;
  const endpoint = await proxy(t, (path, response) => {
    return path.endsWith("/acquire") && failures-- > 0 && refuse(response, "elsewhere", "", "unknown");
  });
  const { locks } = connect(t, endpoint, { ttlMs: 600_000 });
  const name = unique();
  // The key of a guard ends with the owner id.
  const takeKey = (): Promise<string> => locks.request(name, (lock) => lock.guard.split("=")[0]!);

  await until(async () => (await takeKey()) === (await takeKey()));
  failures = 1;
  assert.notEqual(await takeKey(), await takeKey());
});

test("hundreds of waiters take turns at the queue", async (t) => {
  const { locks } = connect(t);
  const name = unique();
  const queued = async () =>
    Number(
      (await post<{ lock: { waiter_count?: string } }>("/v1/locks/inspect", { name })).lock.waiter_count,
    );

  const holder = await connect(t).locks.acquire(name);
  const tokens = Promise.all(Array.from({ length: 600 }, () => locks.request(name, ({ token }) => token)));
  await until(async () => (await queued()) >= 32);
  await assert.rejects(locks.acquire(name, { waitMs: 1000 }), BusyError);
  assert.ok((await queued()) < 300);

  await holder.release();
  assert.equal(new Set(await tokens).size, 600);
});
