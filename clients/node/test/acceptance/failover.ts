// The long form: installs the tarball outside the checkout, and runs three workers.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { test } from "node:test";

import { fault, until } from "../fixture.js";
import { eventsIn, install } from "./install.js";

test("jobs, the election and discovery survive the loss of the Raft leader and a worker", async (t) => {
  const cwd = await install(t, "worker.ts");
  const events = eventsIn(cwd);
  let workers = [1, 2, 3].map(() => spawn(process.execPath, ["worker.js"], { cwd, stdio: "inherit" }));
  t.after(() => workers.forEach((worker) => worker.kill("SIGKILL")));

  const expectProgress = async (): Promise<void> => {
    const runs = events("end").length;
    const pids = workers
      .map(({ pid }) => String(pid))
      .sort()
      .join();
    for (const { pid } of workers) {
      await until(() => events("peers").findLast((one) => one.pid === pid)?.value === pids);
    }
    await until(() => workers.some(({ pid }) => pid === events("leads").at(-1)?.pid));
    await until(() => events("end").length >= runs + 10);
  };
  await expectProgress();

  const victim = workers.find(({ pid }) => pid === events("leads").at(-1)?.pid)!;
  await fault("kill", "leader");
  victim.kill("SIGKILL");
  workers = workers.filter((worker) => worker !== victim);
  await expectProgress();

  events("start").reduce((before, next) => {
    assert.ok(Number(next.value) > Number(before.value), `slot ${next.value} was repeated`);
    return next;
  });
  events("start", "end").reduce((before, next) => {
    if (next.kind === "end") assert.deepEqual(before, { ...next, kind: "start" }, "runs overlapped");
    return next;
  });
  events("leads").reduce((before, next) => {
    assert.ok(next.pid === before.pid || BigInt(next.value) > BigInt(before.value), "terms overlapped");
    return next;
  });
  t.diagnostic(
    `${events("end").length} runs, ${new Set(events("leads").map(({ value }) => value)).size} terms`,
  );
});
