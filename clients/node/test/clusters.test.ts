// "Cluster IDs" in docs/internals/holder-protocol.md, for endpoints that lead to two clusters.

import assert from "node:assert/strict";
import { once } from "node:events";
import { rmSync } from "node:fs";
import type { ServerResponse } from "node:http";
import { test, type TestContext } from "node:test";

import { Cluster } from "../src/connection/cluster.js";
import { Settings } from "../src/connection/settings.js";
import { ClusterChangedError, type RefusedError } from "../src/index.js";
import { TestServer } from "../src/testing.js";
import { connect, FIRST, folder, post, proxy, refuse, suspend, unique, until } from "./fixture.js";

const binary = `${process.env.TENURE_BIN}/tenured`;

const OWN = 0xaan;
const OTHER = 0xbbn;

class FakeMember {
  isUp = true;
  isSuccessor = false;
  unreadyProbes = 0;
  probes = 0;

  constructor(readonly clusterId: bigint) {}

  serve(path: string, response: ServerResponse): unknown {
    if (!this.isUp) return refuse(response, "elsewhere");

    const id = this.clusterId.toString(16);
    if ((response.req.headers["grpc-metadata-tenure-cluster-id"] ?? id) !== id) {
      const metadata = { cluster_id: id, successor: this.isSuccessor ? "true" : undefined };
      const details = [{ reason: "CLUSTER_CHANGED", metadata }];
      return response.writeHead(400).end(JSON.stringify({ code: 9, details }));
    }

    if (!path.endsWith("/probe")) {
      return response.end(JSON.stringify({ header: { cluster_id: String(this.clusterId) } }));
    }
    return response.end(JSON.stringify({ ready: ++this.probes > this.unreadyProbes || undefined }));
  }
}

/** Pins a client at its first endpoint. The second is in another cluster. */
async function pinned(t: TestContext) {
  const [first, other, last] = [new FakeMember(OWN), new FakeMember(OTHER), new FakeMember(OWN)];
  const endpoints = await Promise.all(
    [first, other, last].map((member) => proxy(t, (path, response) => member.serve(path, response))),
  );
  const warnings: string[] = [];
  const options = { orderedEndpoints: true, onWarning: (text: string) => warnings.push(text) };
  const cluster = new Cluster(new Settings(endpoints, options));
  t.after(() => cluster.closed.set());

  const read = async (path = "/read"): Promise<bigint> =>
    BigInt((await cluster.call(path, {})).header!.cluster_id!);
  await read();
  return { cluster, first, other, last, warnings, read };
}

/** Asserts that a client whose own members are down tries the other cluster, and rejects it. */
async function assertRejectsOther(cluster: Cluster): Promise<void> {
  const faults: string[] = [];
  const limits = { giveUp: Infinity, timeoutMs: 30_000, stops: [] };

  // Each failed attempt moves the client to the next member.
  for (let attempts = 0; attempts < cluster.members.all.length; attempts++) {
    await cluster.attempt("/read", {}, limits).catch((fault: Error) => faults.push(fault.message));
  }
  assert.match(faults.join(), /cluster aa, but found cluster bb, which has served beside it/);
  assert.equal(cluster.timeline.clusterId, OWN);
}

test("a client stays with its cluster while that serves, and never follows the unrelated one", async (t) => {
  const { cluster, first, last, warnings, read } = await pinned(t);
  first.isUp = false;
  assert.equal(await read(), OWN);
  assert.match(warnings.join(), /expected cluster aa, but found cluster bb/);
  await assert.rejects(cluster.split.ruleOut([]), /two clusters.* cluster aa, .* cluster bb/);

  last.isUp = false;
  await assertRejectsOther(cluster);
});

test("concurrent calls stay with their cluster during an election", async (t) => {
  const { first, last, warnings, read } = await pinned(t);
  first.isUp = false;
  last.unreadyProbes = 2;

  assert.deepEqual(await Promise.all([read(), read(), read()]), [OWN, OWN, OWN]);
  assert.equal(warnings.length, 1);
});

test("a cluster that refuses the probe after the first session is unrelated", async (t) => {
  const { cluster, first, last, read } = await pinned(t);
  await read("/v1/sessions/open");
  await until(() => cluster.timeline.bystanders.has(OTHER));

  first.isUp = last.isUp = false;
  await assertRejectsOther(cluster);
});

test("a successor is followed at once, although the pinned cluster serves", async (t) => {
  const { first, other, read } = await pinned(t);
  other.isSuccessor = true;
  first.isUp = false;
  assert.equal(await read(), OTHER);
});

test("a server that ignores the ID and lacks probes is followed after one TTL", async (t) => {
  let id = OWN;
  const endpoint = await proxy(t, (path, response) =>
    path.endsWith("/probe")
      ? response.writeHead(404).end()
      : response.end(JSON.stringify({ header: { cluster_id: String(id) } })),
  );
  const cluster = new Cluster(new Settings([endpoint], { onWarning: () => {} }));
  t.after(() => cluster.closed.set());
  await cluster.call("/read", {});
  cluster.timeline.ttlMs = 2000;

  id = OTHER;
  await assert.rejects(cluster.call("/read", {}), ClusterChangedError);
  await until(() => cluster.timeline.clusterId === OTHER);
});

/** Starts a member of another cluster, which responds to probes only after the first request is due. */
async function stranger(t: TestContext) {
  const member = new FakeMember(OTHER);
  const endpoint = await proxy(t, (path, response) => setTimeout(() => member.serve(path, response), 100));
  return { member, endpoint };
}

async function waitersOf(name: string, endpoint = FIRST): Promise<unknown> {
  return (await post<{ waiters?: object[] }>("/v1/locks/inspect", { name }, endpoint)).waiters;
}

test("nothing is granted while two clusters serve", async (t) => {
  const { member, endpoint } = await stranger(t);
  const warnings: string[] = [];
  const options = { orderedEndpoints: true, onWarning: (text: string) => warnings.push(text) };
  const db = connect(t, `${FIRST},${endpoint}`, options);
  const name = unique();

  const message = new RegExp(`${FIRST} is in cluster [0-9a-f]+, and ${endpoint} is in cluster bb`);
  await assert.rejects(db.locks.acquire(name), { reason: "TWO_CLUSTERS", message });
  await db.kv.put(name, "v");
  let terms = 0;
  void db.election(name).run("", async ({ signal }) => {
    terms++;
    await once(signal, "abort");
  });
  await until(() => warnings.some((text) => text.includes("two clusters")));
  assert.equal(terms, 0);

  member.isUp = false;
  await db.locks.request(name, () => {});
  await until(() => terms);
});

test("a late second cluster spares holders, but not waiters", async (t) => {
  const { member, endpoint } = await stranger(t);
  member.isUp = false;
  const db = connect(t, `${FIRST},${endpoint}`, {
    orderedEndpoints: true,
    ttlMs: 600_000,
    timeoutMs: 120_000,
  });
  const name = unique();
  const held = await db.locks.acquire(name);
  const waiter = db.locks.acquire(name).catch((error: RefusedError) => error.reason);
  await until(() => waitersOf(name));

  member.isUp = true;
  suspend(t, 31_000);
  await until(() => db.locks.request(unique(), () => false).catch(() => true));

  assert.equal(await held.release(), true);
  assert.equal(await waiter, "TWO_CLUSTERS");
  await connect(t).locks.request(name, { waitMs: 30_000 }, () => {});
});

test("a cluster that does not serve blocks nothing", async (t) => {
  const { member, endpoint } = await stranger(t);
  member.unreadyProbes = Infinity;

  await connect(t, `${FIRST},${endpoint}`, { orderedEndpoints: true }).locks.request(unique(), () => {});
  assert.equal(member.probes, 1);
});

test("the first request waits only for an address that cannot be a member", async (t) => {
  let urls: string[] = [];
  const own = await proxy(t, (path, response) => {
    const members = urls.map((url) => ({ clientURLs: [`http://${url}`] }));
    return path.endsWith("/member/list") && response.end(JSON.stringify({ header: {}, members }));
  });
  const hung = await proxy(t, () => true);
  const cases: [string[], number][] = [
    [[own, hung], 0],
    [["a:1", "b:1"], 0],
    [[own, "b:1"], 1],
    [["a:1"], 1],
  ];

  for (const [listed, seconds] of cases) {
    urls = listed;
    const cluster = new Cluster(new Settings([own, hung], { orderedEndpoints: true }));
    t.after(() => cluster.closed.set());
    await cluster.call("/v3/maintenance/status", {});

    const began = performance.now();
    await cluster.split.ruleOut([]);
    assert.equal(Math.floor((performance.now() - began) / 950), seconds, listed.join());
  }
});

test("calls fail until the client follows a recreated server", async (t) => {
  const advice = /for one TTL/;
  const data = folder(t);
  await using old = await TestServer.start({ binary, flags: [`--data-dir=${data}`] });
  const warnings: string[] = [];
  const db = old.client({ ttlMs: 10_000, onWarning: (text) => warnings.push(text) });
  const held = await db.locks.acquire("job");
  const waiter = db.locks.acquire("job").catch((error: unknown) => error);
  await until(() => waitersOf("job", old.endpoint));
  let terms = 0;
  void db.election("e").run("", async ({ signal }) => {
    terms++;
    await once(signal, "abort");
  });
  await until(() => terms);
  await db.register("web", { port: 1, ttlMs: 3000 });
  const resolver = await db.resolve("web");

  await old.stop();
  rmSync(data, { recursive: true });
  const flags = [`--listen-client-urls=http://${old.endpoint}`, "--initial-cluster-token=recreated"];
  const recreated = await TestServer.start({ binary, flags });
  t.after(() => recreated.close());

  await assert.rejects(db.kv.get("k"), advice);
  const error = await waiter;
  assert.ok(error instanceof ClusterChangedError);
  assert.match(error.message, advice);
  await until(() => held.signal.aborted);
  for (const subject of ["skipping an endpoint", "a campaign or term", "cannot watch service"]) {
    await until(() => warnings.some((text) => text.startsWith(subject) && advice.test(text)));
  }

  await until(() => terms === 2);
  await connect(t, old.endpoint).register("web", { port: 2 });
  await until(() => resolver.all.length === 2);
});
