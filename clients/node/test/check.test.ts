import assert from "node:assert/strict";
import { test } from "node:test";

import { Latch } from "../src/latch.js";
import { Check } from "../src/recipes/check.js";

test("a check fails if it returns the response to an HTTP error", async () => {
  for (const status of [200, 503]) {
    const ended = new Latch();
    const check = new Check({ check: () => new Response("", { status }), checkFailures: 1 });
    await check.run(ended, ({ failure }) => {
      assert.equal(failure === "", status === 200);
      ended.set();
    });
  }
});

test("a failure names only the type of an error", async () => {
  const ended = new Latch();
  const error = new RangeError("postgres://app:made-up@db");
  const check = new Check({ check: () => Promise.reject(error), checkFailures: 1 });
  await check.run(ended, (outcome) => {
    assert.deepEqual(outcome, { failure: "the check failed: RangeError", error });
    ended.set();
  });
});
