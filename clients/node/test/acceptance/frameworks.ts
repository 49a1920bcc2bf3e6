// The long form: the installed tarball under Jest and NestJS.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";

import { connect, execute, post, until } from "../fixture.js";
import { eventsIn, install } from "./install.js";

const RESTARTS = 20;
const NEST = ["@nestjs/common@12.9.0", "@nestjs/core@12.9.0", "@nestjs/schedule@12.0.5"];

test("Jest runs an application's tests with its defaults", async (t) => {
  const cwd = await install(t, "applications/locks.test.cjs", "jest@30.5.2");
  const env = { ...process.env, TENURED: `${process.env.TENURE_BIN}/tenured` };
  const { stderr } = await execute("node_modules/.bin/jest", [], { cwd, env, timeout: 300_000 });

  assert.match(stderr, /3 passed, 3 total/);
  assert.doesNotMatch(stderr, /did not exit|Cannot log/);
});

test("rolling restarts of NestJS cause no overlap, repetition or false failure", async (t) => {
  const cwd = await install(t, "applications/nest.ts", ...NEST);
  const events = eventsIn(cwd);
  const { kv } = connect(t);
  const instances: ChildProcess[] = [];
  const launch = (): number =>
    instances.push(spawn(process.execPath, ["nest.js"], { cwd, stdio: "inherit" }));
  t.after(() => instances.forEach((instance) => instance.kill("SIGKILL")));

  for (let round = 0; round < RESTARTS; round++) {
    const slot = String(new Date().setMilliseconds(0));
    const earlier = events("start", "closing", "end").length;
    await kv.put("slot", slot);
    while (instances.length < round + 2) launch();
    await until(() => events("start")[round]);

    const running = instances.find(({ pid }) => pid === events("start")[round]!.pid)!;
    running.kill("SIGTERM");
    launch();
    await once(running, "exit");
    await until(() => events("ready").length === instances.length);

    assert.deepEqual(
      events("start", "closing", "end", "error").slice(earlier),
      Object.entries({ start: slot, closing: "", end: slot }).map(([kind, value]) => ({
        pid: running.pid,
        kind,
        value,
      })),
    );
    const { run } = await post<{ run: { state: string; attempt: string } }>("/v1/jobs/inspect", {
      name: "bills",
    });
    assert.deepEqual([run.state, Number(run.attempt)], ["SUCCEEDED", 1]);
  }
  t.diagnostic(`${events("closing").length} restarts, ${events("start").length} runs`);
});
