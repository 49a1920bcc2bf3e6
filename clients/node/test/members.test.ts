// "The choice of a member" in docs/internals/holder-protocol.md.

import assert from "node:assert/strict";
import type { ServerResponse } from "node:http";
import { test, type TestContext } from "node:test";

import { now } from "../src/clock.js";
import { Cluster } from "../src/connection/cluster.js";
import { Settings } from "../src/connection/settings.js";
import type { Tenure } from "../src/index.js";
import { connect, FIRST, program, proxy, unique, until } from "./fixture.js";

/** A member that records its calls, and answers them with an empty success. */
class FakeMember {
  endpoint = "";
  term = "1";
  leaderMs = 0;
  /** With `Infinity`, the test responds. */
  callMs = 20;
  /** With 0, probes get no response. */
  probeStatus = 200;
  unreadyProbes = 0;
  probes = 0;
  readonly calls: ServerResponse[] = [];

  respond(response: ServerResponse): void {
    response.end(JSON.stringify({ header: { raft_term: this.term }, succeeded: true }));
  }

  serve(path: string, response: ServerResponse): true {
    if (path.endsWith("/probe")) {
      const ready = ++this.probes > this.unreadyProbes || undefined;
      const body = JSON.stringify({ ready, leader_round_trip_us: this.leaderMs * 1000 });
      if (this.probeStatus) response.writeHead(this.probeStatus).end(body);
    } else {
      this.calls.push(response);
      if (this.callMs < Infinity) setTimeout(() => this.respond(response), this.callMs);
    }
    return true;
  }
}

const SILENT = { callMs: Infinity, probeStatus: 0 };

async function fake(t: TestContext, behaviour: Partial<FakeMember> = {}): Promise<FakeMember> {
  const member = Object.assign(new FakeMember(), behaviour);
  member.endpoint = await proxy(t, (path, response) => member.serve(path, response));
  return member;
}

function clusterOf(t: TestContext, members: FakeMember[], options = {}): Cluster {
  const cluster = new Cluster(new Settings(members.map((one) => one.endpoint).join(), options));
  t.after(() => cluster.closed.set());
  return cluster;
}

for (const winner of ["first", "second"] as const) {
  test(`after silence, both attempts stay open, and the ${winner} counts with its own time`, async (t) => {
    const members = {
      first: await fake(t, SILENT),
      refusing: await fake(t, { probeStatus: 404 }),
      second: await fake(t, { callMs: Infinity }),
    };
    const call = clusterOf(t, Object.values(members)).call("/read", {});
    await until(() => members.first.calls[0]);
    const between = now();
    await until(() => members.second.calls[0]);

    members[winner].respond(members[winner].calls[0]!);
    assert.equal((await call).sent.started < between, winner === "first");
    assert.equal(members.refusing.calls.length, 0);
    await until(() => members.first.calls[0]!.closed && members.second.calls[0]!.closed);
  });
}

test("a write stays at a silent member, while later calls go to another", async (t) => {
  const [silent, other] = [await fake(t, SILENT), await fake(t)];
  const db = connect(t, `${silent.endpoint},${other.endpoint}`);
  const write = db.kv.put("a", "");
  await until(() => other.probes);
  await db.kv.get("a");

  silent.respond(silent.calls[0]!);
  await write;
  assert.deepEqual(
    other.calls.map((call) => call.req.url),
    ["/v3/kv/range"],
  );
});

test("a write that waits for its login leaves a silent member", async (t) => {
  const [silent, next, other] = [await fake(t, SILENT), await fake(t, SILENT), await fake(t)];
  await clusterOf(t, [silent, next, other], { user: "a:b" }).call("/write", {}, { atMostOnce: true });
  assert.deepEqual(
    [silent, next, other].map((one) => one.calls.length),
    [1, 0, 2],
  );
});

test("an error does not lead back to a silent member", async (t) => {
  const silent = await fake(t, SILENT);
  const failing = await fake(t, { respond: (response) => void response.writeHead(503).end() });
  await clusterOf(t, [silent, await fake(t, { probeStatus: 400 }), failing]).call("/read", {});
  assert.deepEqual([silent.calls.length, failing.calls.length], [1, 1]);
});

test("slow calls share a probe, and are not repeated even if it returns an error", async (t) => {
  const [slow, other] = [await fake(t, { callMs: 900, probeStatus: 429 }), await fake(t)];
  const cluster = clusterOf(t, [slow, other], { orderedEndpoints: true });
  await Promise.all(Array.from({ length: 10 }, () => cluster.call("/read", {})));

  assert.ok(slow.probes >= 1 && slow.probes <= 3, `${slow.probes} probes`);
  assert.deepEqual([slow.calls.length, other.calls.length], [10, 0]);
});

test("a client moves to the fastest member and follows the leader, unless endpoints are ordered", async (t) => {
  const [first, second] = [await fake(t, { leaderMs: 900, unreadyProbes: 1 }), await fake(t)];
  const free = clusterOf(t, [first, second]);
  const ordered = clusterOf(t, [first, second], { orderedEndpoints: true });
  const call = (): Promise<unknown> => Promise.all([free.call("/read", {}), ordered.call("/read", {})]);

  await until(() => call().then(() => second.calls.length > 10), 20);
  assert.equal(ordered.members.current.name, first.endpoint);

  Object.assign(first, { term: "2", leaderMs: 0 });
  Object.assign(second, { term: "2", leaderMs: 900 });
  await until(() => call().then(() => free.members.current.name === first.endpoint), 20);
});

test("a client with one address sends no probes", async (t) => {
  const only = await fake(t, { callMs: 400 });
  const cluster = clusterOf(t, [only]);
  await cluster.call("/read", {});

  // With several addresses, such a change of latency would start a probe.
  only.callMs = 20;
  for (let calls = 0; calls < 5; calls++) await cluster.call("/read", {});
  assert.equal(only.probes, 0);
});

test("an open probe does not keep the process alive", async (t) => {
  const [far, silent] = [await fake(t, { leaderMs: 900 }), await fake(t, SILENT)];
  const code = `for (let calls = 0; calls < 15; calls++) await db.kv.get("a");
    const { idleTime } = performance.nodeTiming;
    process.on("exit", () => console.log(performance.nodeTiming.idleTime - idleTime < 500));`;

  assert.equal(await program(code, { TENURE_ENDPOINTS: `${far.endpoint},${silent.endpoint}` }), "true\n");
  assert.equal(silent.probes, 1);
});

test("a queued waiter leaves a silent member, and gets its lock from another", async (t) => {
  const requests: ServerResponse[] = [];
  let isSilent = false;
  const endpoint = await proxy(t, (path, response) => {
    if (path.endsWith("/acquire")) requests.push(response);
    if (!path.endsWith("/follow")) return isSilent;

    // Heartbeats keep the stream from timing out, so only a probe can end the wait.
    const heartbeat = setInterval(() => response.write('{"result":{}}\n'), 100);
    return response.on("close", () => clearInterval(heartbeat));
  });
  const blocker = await connect(t).locks.acquire(unique());
  const db = connect(t, `${endpoint},${FIRST}`, { ttlMs: 600_000, orderedEndpoints: true });
  const waiting = db.locks.acquire(blocker.name, { signal: AbortSignal.timeout(60_000) });
  await until(() => requests[0]?.writableEnded);

  isSilent = true;
  await blocker.release();
  (await waiting).check();
});

test("a waiter and a candidate take their grants from the report, without a second request", async (t) => {
  const name = unique();
  for (const obtain of [
    (db: Tenure) => db.locks.acquire(name),
    (db: Tenure) => db.election(name).lead("", { id: unique() }),
  ]) {
    const requests: ServerResponse[] = [];
    let isFollowing = false;
    const endpoint = await proxy(t, (path, response) => {
      if (/acquire$|stand$/.test(path)) requests.push(response);
      if (path.endsWith("/follow")) {
        response.on("pipe", (reply) => reply.once("data", () => (isFollowing = true)));
      }
    });
    const blocker = await obtain(connect(t));
    const waiting = obtain(connect(t, endpoint, { ttlMs: 600_000 }));
    await until(() => isFollowing && requests.at(-1)?.writableEnded);
    requests.length = 0;

    await blocker.release();
    await (await waiting).kv.put(name, "");
    assert.equal(requests.length, 0);
  }
});
