import assert from "node:assert/strict";
import { test } from "node:test";

import { BusyError, LostError, StaleError, Tenure } from "../src/index.js";
import { connect, execute, fault, post, program, proxy, ROOT, unique, until } from "./fixture.js";

test("the example runs", async () => {
  const { stdout } = await execute(process.execPath, [`${ROOT}/dist/examples/tour.js`]);
  assert.match(stdout, /^imported with token \d+\nreporting for .*\n.* found 127.0.0.1:8080\nleading with/);
});

test("require needs no support for ES modules, and yields the same classes as import", async () => {
  const flag = "--no-experimental-require-module";
  const code = `import { createRequire } from "node:module";
    console.log(db instanceof createRequire(process.cwd() + "/")("tenure-client").Tenure);`;
  const env = { NODE_OPTIONS: process.allowedNodeEnvironmentFlags.has(flag) ? flag : "" };
  assert.equal(await program(code, env), "true\n");
});

test("invalid arguments fail without a request", async (t) => {
  const endpoint = await proxy(t, (path) => assert.fail(path));
  const db = connect(t, endpoint);
  const calls: [(options: never) => unknown, unknown[]][] = [
    [
      (options) => new Tenure(endpoint, options),
      [{ ttl: 5 }, { ttlMs: 15 }, { timeoutMs: NaN }, { password: "a" }, { caFile: `${ROOT}/package.json` }],
    ],
    [(name) => db.locks.acquire(name), ["", "ä".repeat(129), "\ud800", ["a"], undefined]],
    [
      (options) => db.locks.acquire("a", options),
      [
        5000,
        { steal: true },
        { mode: "read" },
        { of: 0 },
        { permits: 1.5 },
        { permits: 3, of: 2 },
        { mode: "exclusive", of: 2 },
        { waitMs: -1 },
        { holdAtMostMs: 0 },
        { lockDelayMs: "1" },
        { signal: {} },
      ],
    ],
    [
      (options) => db.locks.once("a", options, () => {}),
      [{}, { perMs: 1500 }, { slot: 5 }, { slot: new Date(NaN) }, { perMs: 1000, of: 2 }],
    ],
    [(work) => db.locks.once("a", { perMs: 1000 }, work), [function* () {}, async function* () {}]],
    [(work) => db.locks.acquire(...(["a", {}, work] as unknown as [string])), [() => {}]],
    [(work) => db.election("a").lead(...(["a", {}, work] as unknown as [string])), [() => {}]],
    [(options) => db.register("a", options), [{}, { port: 65_536 }, { port: 80, check: true }]],
    [(value) => db.kv.put("a", value), [7, undefined, {}]],
  ];

  for (const [call, samples] of calls) {
    for (const sample of samples) {
      await assert.rejects(async () => call(sample as never), /^(Type|Range)Error/, JSON.stringify(sample));
    }
  }
});

test("keys are listed across pages, replaced and deleted under a guard", async (t) => {
  const lock = await connect(t).locks.acquire(unique());
  const { kv, name } = lock;
  const keys = Array.from({ length: 130 }, (_, index) => `${name}/ä${index}`).sort();
  await Promise.all([...keys, `${name}/å`].map((key) => kv.put(key, key)));
  assert.deepEqual(
    (await kv.list(`${name}/ä`)).map(({ value }) => value),
    keys,
  );

  assert.equal(await kv.replace(name, 0n, Uint8Array.of(1, 255, 0).subarray(1)), true);
  assert.equal(await kv.replace(name, 0n, "again"), false);
  const found = (await kv.get(name))!;
  assert.deepEqual([...found.bytes], [255, 0]);
  assert.equal(await kv.replace(name, found.modRevision, ""), true);
  assert.deepEqual(
    [await kv.delete(name), await kv.delete(name), await kv.get(name)],
    [true, false, undefined],
  );

  await lock.release();
  await assert.rejects(kv.replace(name, 0n, ""), StaleError);
  await assert.rejects(kv.delete(name), StaleError);
});

test("more waiters than connections take turns", async (t) => {
  const db = connect(t);
  const name = unique();
  const increment = (): Promise<bigint> =>
    db.locks.request(name, async ({ kv }) => kv.put(name, `${(await kv.get(name))?.value ?? ""}+`));

  await Promise.all(Array.from({ length: 50 }, increment));
  assert.equal((await db.kv.get(name))?.value.length, 50);
});

test("ifAvailable passes null, but not for a BusyError of the callback", async (t) => {
  const { locks } = connect(t);
  const name = unique();

  const request = locks.request(name, { ifAvailable: true }, async (outer) => {
    assert.ok(outer);
    assert.equal(await locks.request(name, { ifAvailable: true }, (inner) => inner), null);
    await locks.acquire(name, { waitMs: 0 });
  });
  await assert.rejects(request, BusyError);
});

test("disposing of a lost lock throws", async (t) => {
  await assert.rejects(async () => {
    await using lock = await connect(t).locks.acquire(unique());
    await fault("break", lock.name, "test");
    await until(() => lock.signal.aborted);
  }, LostError);
});

test("all grants of a lost session are lost when the first signal fires", async (t) => {
  const db = connect(t);
  const [first, second] = await Promise.all([db.locks.acquire(unique()), db.locks.acquire(unique())]);
  let reason: unknown;
  first.signal.addEventListener("abort", () => (reason = second.signal.reason));

  await db.close({ graceMs: 0 });
  assert.ok(reason instanceof LostError);
});

test("a job runs once, and the other callers skip it while it runs", async (t) => {
  const name = unique();
  const schedule = { perMs: 3_600_000, slot: new Date(new Date().setMilliseconds(0)) };
  const blocker = await connect(t).locks.acquire(name);
  let skipped = 0;
  const callers = [1, 2, 3].map(async () => {
    const { ran, run } = await connect(t).locks.once(name, schedule, () => until(() => skipped === 2));
    assert.deepEqual([run.slot, run.pid], [schedule.slot, process.pid]);
    if (!ran) skipped++;
  });

  await fault("queued", name, "3");
  await blocker.release();
  await Promise.all(callers);
  assert.equal(skipped, 2);
});

test("a slot with a fraction of a second is refused with a pointer to perMs", async (t) => {
  const { locks } = connect(t);
  const slot = new Date(1_800_000_000_250);
  await assert.rejects(async () => locks.once(unique(), { slot }, () => {}), /use perMs/);
});

test("a failed job is recorded, and runs again only with retry", async (t) => {
  const { locks } = connect(t);
  const name = unique();
  const slot = new Date(new Date().setMilliseconds(0));

  await assert.rejects(
    locks.once(name, { slot }, () => assert.fail(`\ud800${"😀".repeat(99)}`)),
    /😀/,
  );
  assert.equal((await post<{ run: { state: string } }>("/v1/jobs/inspect", { name })).run.state, "FAILED");
  assert.equal((await locks.once(name, { slot }, () => {})).ran, false);

  const retried = await locks.once(name, { slot, retry: true }, (_, run) => run.attempt);
  assert.equal(retried.ran && retried.value, 2);
  assert.equal((await locks.once(name, { slot, retry: true }, () => {})).ran, false);
});

test("a leader hands over to the named successor", async (t) => {
  const election = connect(t).election(unique());
  const term = await election.lead("", { id: "a" });
  const next = election.lead("second", { id: "b" });
  await fault("stands", election.name);

  term.onReleaseRequested((successor) => successor === "b" && term.release());
  await execute(`${process.env.TENURE_BIN}/tenure`, ["transfer", election.name, "--to=b"]);
  assert.deepEqual(await election.leader(), {
    id: "b",
    value: "second",
    token: (await next).token,
    epoch: 2n,
  });
});

test("a campaign pauses between short terms, and ends with an error of its callback", async (t) => {
  const starts: number[] = [];
  const running = connect(t)
    .election(unique())
    .run("", () => {
      if (starts.push(performance.now()) === 5) throw new Error("own");
    });

  await assert.rejects(running, /own/);
  assert.ok(starts[4]! - starts[3]! >= 100);
});

test("an id is taken only with takeover, and closing deregisters", async (t) => {
  const db = connect(t);
  const other = connect(t);
  const service = unique();
  const first = await db.register(service, { id: "a", port: 1 });

  await assert.rejects(other.register(service, { id: "a", port: 2 }), { reason: "ALREADY_REGISTERED" });
  const resolver = await db.resolve(service);
  assert.equal(resolver.pick()?.port, 1);

  await other.register(service, { id: "a", port: 2, takeover: true, ttlMs: 600_000 });
  first.setHealth("warning");
  await until(() => first.signal.aborted && resolver.pick()?.port === 2);
  await other.close();
  await until(() => !resolver.pick());
});
