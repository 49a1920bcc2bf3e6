// Delays, which share one timer until the first of them is due.

import assert from "node:assert/strict";
import { test } from "node:test";

import { after, now } from "../src/clock.js";
import { block, until } from "./fixture.js";

test("a delay ends neither early, nor with a longer one that was started before it", async (t) => {
  t.after(after(3_600_000, () => assert.fail()));
  const started = now();
  const isInTime: boolean[] = [];
  for (const ms of [60, 1, 30]) after(ms, () => isInTime.push(now() - started >= ms));

  await until(() => isInTime.length === 3);
  assert.deepEqual(isInTime, [true, true, true]);
});

test("overdue delays end in the order of their times, unless an earlier one cancels them", async () => {
  const ended: string[] = [];
  after(30, () => ended.push("last"));
  const cancel = after(20, () => ended.push("cancelled"));
  after(-3_600_000, () => {
    ended.push("first");
    cancel();
  });

  block(30);
  await until(() => ended.includes("last"));
  assert.deepEqual(ended, ["first", "last"]);
});
