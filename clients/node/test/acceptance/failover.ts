// The long form: installs the tarball outside the checkout, and runs three workers.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";

import { execute, fault, folder, ROOT, until } from "../fixture.js";

test("jobs, the election and discovery survive the loss of the Raft leader and a worker", async (t) => {
  const cwd = folder(t);
  const tarball = (await execute(`${ROOT}/package`, [cwd])).stdout.trim();
  writeFileSync(`${cwd}/package.json`, '{"type":"module"}');
  await execute("npm", ["install", "--offline", "--no-audit", `./${tarball}`], { cwd });

  // Compiling there checks the package's declarations too.
  copyFileSync(`${ROOT}/test/acceptance/worker.ts`, `${cwd}/worker.ts`);
  const flags = [
    "--strict",
    "--module",
    "nodenext",
    "--target",
    "es2022",
    "--types",
    "node",
    "--typeRoots",
    `${ROOT}/node_modules/@types`,
  ];
  await execute(`${ROOT}/node_modules/.bin/tsc`, [...flags, "worker.ts"], { cwd });

  writeFileSync(`${cwd}/events`, "");
  const events = (...kinds: string[]): { pid: number; kind: string; value: string }[] =>
    [...readFileSync(`${cwd}/events`, "utf8").matchAll(/(\d+) (\w+) (.*)\n/g)]
      .map(([, pid, kind = "", value = ""]) => ({ pid: Number(pid), kind, value }))
      .filter(({ kind }) => kinds.includes(kind));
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
