// Jobs whose schedule the cluster stores.

import assert from "node:assert/strict";
import { once } from "node:events";
import type http from "node:http";
import { json } from "node:stream/consumers";
import { test } from "node:test";

import { ClosedError, RefusedError, type Run, type Tenure } from "../src/index.js";
import { TestServer } from "../src/testing.js";
import { connect, ENDPOINTS, post, proxy, stateOf, unique, until } from "./fixture.js";

const binary = `${process.env.TENURE_BIN}/tenured`;
const EVERY_SECOND = { cron: "* * * * * *" };
/** Has no slot during a test, but for one minute in four years. */
const RARELY = { cron: "0 0 29 2 *" };

interface Status {
  schedule?: object;
  runner_count?: string;
  version?: string;
}

async function statusOf(name: string): Promise<Status> {
  return (await post<{ schedule?: Status }>("/v1/jobs/inspect", { name })).schedule ?? {};
}

function untilRunners(name: string, count: number): Promise<void> {
  return until(async () => Number((await statusOf(name)).runner_count ?? 0) === count);
}

async function control(action: string, name: string, request: object = {}): Promise<void> {
  await post(`/v1/jobs/${action}`, {
    name,
    condition: { version: (await statusOf(name)).version },
    ...request,
  });
}

/** Serves a job until the client ends, and returns the list that collects its runs. */
function collect(db: Tenure, name: string, options = EVERY_SECOND, runs: Run[] = []): Run[] {
  void db.locks.serve(name, options, (_, run) => runs.push(run));
  return runs;
}

test("two runners never start a slot twice", async (t) => {
  const name = unique();
  const runs = collect(connect(t), name);
  collect(connect(t), name, EVERY_SECOND, runs);
  await untilRunners(name, 2);

  const before = runs.length;
  await until(() => runs.length >= before + 3);
  assert.equal(new Set(runs.map(({ slot }) => slot.getTime())).size, runs.length);
});

test("a runner continues after a failure and a lost lock", async () => {
  await using server = await TestServer.start({ binary });
  const warnings: string[] = [];
  const db = server.client({ onWarning: (text) => warnings.push(text) });
  let runs = 0;

  void db.locks.serve("job", EVERY_SECOND, async () => {
    // The same error from a start would end the runner.
    if (++runs === 1) throw new RefusedError("denied by another service", "", 7);
    if (runs === 2) await server.breakLock("job");
  });
  await until(() => runs >= 3);
  assert.match(warnings.join(), /job has failed: denied by another service.*job has failed: .*is lost/);
});

test("a runner outlasts an outage at its start and a restart", async () => {
  await using server = await TestServer.start({ binary });
  await server.stop();
  const warnings: string[] = [];
  const runs = collect(server.client({ onWarning: (text) => warnings.push(text) }), "job");
  await until(() => warnings.join().includes("cannot wait for the slots of job job"));
  await server.restart();
  await until(() => runs.length);

  await server.stop();
  const stopped = new Date();
  await server.restart();
  await until(() => runs.at(-1)!.slot > stopped);
});

test("an invalid expression or option ends a runner", async (t) => {
  const { locks } = connect(t);
  await assert.rejects(
    locks.serve(unique(), { cron: "61 * * * *" }, () => {}),
    /RefusedError.*61/,
  );
  for (const options of [{}, { ...RARELY, waitMs: 1 }]) {
    await assert.rejects(
      locks.serve(unique(), options as never, () => {}),
      TypeError,
    );
  }
});

test("a refused login or permission ends a runner", async () => {
  await using server = await TestServer.start({ binary, flags: ["--bcrypt-cost=4"] });
  for (const name of ["root", "guest"]) {
    await post("/v3/auth/user/add", { name, password: "example" }, server.endpoint);
  }
  await post("/v3/auth/user/grant", { user: "root", role: "root" }, server.endpoint);
  await post("/v3/auth/enable", {}, server.endpoint);

  for (const user of ["", "guest:wrong", "guest:example"]) {
    const { locks } = server.client({ user, onWarning: () => {} });
    await assert.rejects(
      locks.serve("job", RARELY, () => {}),
      RefusedError,
    );
  }
});

for (const end of ["shutdown", "signal"]) {
  test(`a ${end} closes a runner's stream, and lets its run finish`, async (t) => {
    const db = connect(t);
    const name = unique();
    const stop = new AbortController();
    const finish = new AbortController();
    let hasStarted = false;
    let hasEnded = false;

    const serving = db.locks
      .serve(name, { ...EVERY_SECOND, signal: stop.signal }, async () => {
        hasStarted = true;
        await once(finish.signal, "abort");
      })
      .finally(() => (hasEnded = true));
    await until(() => hasStarted);

    const ending = end === "signal" ? stop.abort() : db.shutdown({ graceMs: 600_000 });
    await untilRunners(name, 0);
    assert.equal(hasEnded, false);

    finish.abort();
    await Promise.all([serving, ending]);
    assert.equal(await stateOf(name), "SUCCEEDED");
  });
}

test("many runners leave connections for locks, and end with their client", async (t) => {
  const db = connect(t);
  const names = Array.from({ length: 80 }, unique);
  const serving = Promise.all(names.map((name) => db.locks.serve(name, RARELY, () => {})));
  for (const name of names) await untilRunners(name, 1);
  await db.locks.request(unique(), () => {});

  await Promise.all([db.close(), serving]);
  await assert.rejects(
    db.locks.serve(unique(), RARELY, () => {}),
    ClosedError,
  );
});

test("a trigger gives a manual run", async (t) => {
  const name = unique();
  const options = { ...RARELY, timeZone: "Asia/Tokyo", startWithinMs: 90_000, retries: 2 };
  const runs = collect(connect(t), name, options);
  await untilRunners(name, 1);
  const stored = { ...RARELY, time_zone: "Asia/Tokyo", start_within_s: "90", retries: 2 };
  assert.deepEqual((await statusOf(name)).schedule, stored);

  await control("trigger", name);
  await until(() => runs.length);
  assert.deepEqual([runs[0]!.manual, runs[0]!.cron], [true, RARELY.cron]);
});

test("each opening has the clock and the latest cluster, also after a member of 0.8.0", async (t) => {
  const { header } = await post<{ header: object }>("/v1/jobs/inspect", { name: unique() });
  const line = (result: object): string => `${JSON.stringify({ result: { header, ...result } })}\n`;
  const replies: ((response: http.ServerResponse) => unknown)[] = [
    (response) => response.write(line({ declared_in: "7", warning: "look at this" }) + line({ last: true })),
    (response) => response.writeHead(404).end("Not Found\n"),
  ];
  const requests: { unix_ms: number; declared_in?: string }[] = [];
  const endpoint = await proxy(t, (path, response) => {
    if (path !== "/v1/jobs/serve") return false;
    return json(response.req).then((request) => {
      requests.push(request as never);
      replies.shift()?.(response);
    });
  });

  const warnings: string[] = [];
  collect(connect(t, endpoint, { onWarning: (text) => warnings.push(text) }), unique());
  await until(() => requests.length >= 3, 30);
  assert.deepEqual(
    requests.slice(0, 3).map((one) => one.declared_in),
    [undefined, "7", "7"],
  );
  assert.ok(requests[2]!.unix_ms - requests[1]!.unix_ms > 2000);
  assert.match(warnings.join(), /look at this.*a version after 0.8.0/);
});

test("once with an expression runs and then skips", async (t) => {
  const { locks } = connect(t);
  const name = unique();
  const first = await locks.once(name, { cron: "@yearly" }, () => {});
  assert.deepEqual([first.ran, first.run.cron, first.run.manual], [true, "@yearly", false]);

  const second = await locks.once(name, { cron: "@yearly" }, () => {});
  assert.equal(second.ran, second.run.slot > first.run.slot);
});

test("once skips a paused job that has never run", async (t) => {
  const warnings: string[] = [];
  const db = connect(t, ENDPOINTS, { onWarning: (text) => warnings.push(text) });
  const name = unique();
  collect(db, name, RARELY);
  await untilRunners(name, 1);
  await control("pause", name, { paused: true });

  const { ran, run } = await db.locks.once(name, RARELY, () => {});
  assert.deepEqual([ran, run.slot.getTime()], [false, 0]);
  assert.match(warnings.join(), /paused/);
});

test("once without a limit outlasts an outage", async () => {
  await using server = await TestServer.start({ binary });
  await server.stop();
  const warnings: string[] = [];
  const { locks } = server.client({ timeoutMs: 5000, onWarning: (text) => warnings.push(text) });

  const schedules = [{ perMs: 3_600_000 }, { cron: "@yearly" }, { slot: new Date("2020-01-01") }];
  const results = Promise.all(schedules.map((schedule) => locks.once(unique(), schedule, () => {})));
  await Promise.race([
    results,
    until(() => warnings.filter((text) => text.includes(" again: ")).length === 3),
  ]);

  await server.restart();
  assert.ok((await results).every(({ ran }) => ran));
});
