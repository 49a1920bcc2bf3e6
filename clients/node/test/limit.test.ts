// The limit on the holding time.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { StaleError } from "../src/index.js";
import { block, connect, post, unique } from "./fixture.js";

const TOO_LONG = /LostError.*holdAtMostMs/;

test("the limit aborts a job and fails a check, but spares other grants", async (t) => {
  const { locks } = connect(t);
  const other = await locks.acquire(unique(), { holdAtMostMs: 31 * 86_400_000 });
  const options = { perMs: 3_600_000, holdAtMostMs: 300 };
  await assert.rejects(
    locks.once(unique(), options, ({ signal }) => sleep(60_000, null, { signal })),
    TOO_LONG,
  );

  const lock = await locks.acquire(unique(), { holdAtMostMs: 50 });
  assert.ok(lock.remainingMs <= 50);
  block(60);
  assert.throws(() => lock.check(), TOO_LONG);
  other.check();
});

for (const source of ["option", "policy"]) {
  test(`hung work loses its lock after the lock delay of the ${source}, also after close`, async (t) => {
    const db = connect(t);
    const name = unique();
    if (source === "policy") await post("/v1/locks/policy", { name, set: { delay_s: 1 } });
    const options = { holdAtMostMs: 100, lockDelayMs: source === "option" ? 1000 : undefined };
    const began = performance.now();

    const request = db.locks.request(name, options, async ({ guard }) => {
      await db.close({ graceMs: 0 });
      await connect(t).locks.acquire(name, { waitMs: 30_000 });
      assert.ok(performance.now() - began >= 3100);
      await assert.rejects(connect(t).kv.guarded(guard).put(name, ""), StaleError);
    });
    await assert.rejects(request, TOO_LONG);
  });
}
