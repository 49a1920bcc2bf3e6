// "Cluster IDs" in docs/internals/holder-protocol.md, for endpoints that lead to two clusters.

import assert from "node:assert/strict";
import type { ServerResponse } from "node:http";
import { test, type TestContext } from "node:test";

import { Cluster } from "../src/connection/cluster.js";
import { Settings } from "../src/connection/settings.js";
import { proxy, refuse, until } from "./fixture.js";

const OWN = 0xaan;
const OTHER = 0xbbn;

class FakeMember {
  isUp = true;
  isSuccessor = false;
  unreadyProbes = 0;
  probes = 0;

  constructor(
    readonly clusterId: bigint,
    public revision: number,
  ) {}

  serve(path: string, response: ServerResponse): unknown {
    if (!this.isUp) return refuse(response, "elsewhere");

    const id = this.clusterId.toString(16);
    const revision = String(this.revision);
    if ((response.req.headers["grpc-metadata-tenure-cluster-id"] ?? id) !== id) {
      const metadata = { cluster_id: id, revision, successor: this.isSuccessor ? "true" : undefined };
      const details = [{ reason: "CLUSTER_CHANGED", metadata }];
      return response.writeHead(400).end(JSON.stringify({ code: 9, details }));
    }

    if (!path.endsWith("/probe")) {
      return response.end(JSON.stringify({ header: { cluster_id: String(this.clusterId), revision } }));
    }
    return response.end(JSON.stringify({ ready: ++this.probes > this.unreadyProbes || undefined }));
  }
}

/** Pins a client at its first endpoint. The second is in another cluster, which is ahead. */
async function pinned(t: TestContext) {
  const [first, other, last] = [new FakeMember(OWN, 5), new FakeMember(OTHER, 9), new FakeMember(OWN, 5)];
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
  assert.match(faults.join(), /from aa to bb, which is unrelated/);
  assert.equal(cluster.timeline.clusterId, OWN);
}

test("a client stays with its cluster while that serves, and never follows the unrelated one", async (t) => {
  const { cluster, first, last, warnings, read } = await pinned(t);
  first.isUp = false;
  assert.equal(await read(), OWN);
  assert.match(warnings.join(), /two clusters.* cluster bb, .* cluster aa/);

  last.isUp = false;
  await assertRejectsOther(cluster);
});

test("concurrent calls wait for an election in their cluster", async (t) => {
  const { first, last, warnings, read } = await pinned(t);
  first.isUp = false;
  last.unreadyProbes = 2;

  assert.deepEqual(await Promise.all([read(), read(), read()]), [OWN, OWN, OWN]);
  assert.equal(warnings.length, 1);
});

test("a cluster that refuses the probe after the first session is unrelated", async (t) => {
  const { cluster, first, last, warnings, read } = await pinned(t);
  await read("/v1/sessions/open");
  await until(() => warnings[0]);

  first.isUp = last.isUp = false;
  await assertRejectsOther(cluster);
});

test("a cluster that has refused while it was behind stays unrelated when it is ahead", async (t) => {
  const { cluster, first, other, last, warnings, read } = await pinned(t);
  first.isUp = false;
  other.revision = 1;
  await read();
  await until(() => warnings[0]);

  last.isUp = false;
  other.revision = 9;
  await assertRejectsOther(cluster);
});

test("a successor is followed only when the pinned cluster has stopped serving", async (t) => {
  const { first, other, last, read } = await pinned(t);
  other.isSuccessor = true;
  first.isUp = false;
  assert.equal(await read(), OWN);

  last.isUp = false;
  assert.equal(await read(), OTHER);
});
