// The connection contract of docs/internals/holder-protocol.md, except for TLS and users.

import assert from "node:assert/strict";
import dns from "node:dns/promises";
import type { ServerResponse } from "node:http";
import { test } from "node:test";

import { now } from "../src/clock.js";
import { ClosedError, ClusterChangedError, OutcomeUnknownError, UnavailableError } from "../src/index.js";
import { connect, ENDPOINTS, fault, FIRST, proxy, refuse, suspend, unique, until } from "./fixture.js";

test("every address of a name is tried, and stays in use while lookups hang", async (t) => {
  let refusals = 0;
  const endpoint = await proxy(t, (_, response) => refusals-- > 0 && refuse(response, "elsewhere"));
  const lookup = t.mock.method(dns, "lookup", () =>
    Promise.resolve([{ address: "127.0.0.2" }, { address: "127.0.0.1" }]),
  );
  const db = connect(t, endpoint.replace("127.0.0.1", "members.invalid"));
  await db.kv.put(unique(), "");

  lookup.mock.mockImplementation(() => new Promise<never>(() => {}));
  suspend(t, 2000);
  refusals = 2;
  await db.kv.put(unique(), "");
  assert.ok(lookup.mock.callCount() > 1);
});

test("only the hint 'elsewhere' takes a new connection", async (t) => {
  const hints = ["here", "elsewhere"];
  const sockets: unknown[] = [];
  const endpoint = await proxy(t, (_, response) => {
    const hint = hints[sockets.push(response.socket) - 1];
    return hint && refuse(response, hint);
  });

  await connect(t, endpoint).kv.put(unique(), "");
  assert.deepEqual(
    sockets.map((socket) => sockets.indexOf(socket)),
    [0, 0, 2],
  );
});

test("after an unknown outcome, a read is repeated but a write is not", async (t) => {
  const failures: ((response: ServerResponse) => unknown)[] = [
    (response) => response.destroy(),
    (response) => response.writeHead(502).end("Bad Gateway"),
    (response) => response.end("<h1>Welcome</h1>"),
    (response) => response.end('{"status":"ok"}'),
    (response) => response.write("{", () => response.destroy()),
    (response) => refuse(response, "elsewhere", "", "unknown"),
  ];

  for (const fail of failures) {
    const endpoints = `${await proxy(t, (_, response) => fail(response))},${FIRST}`;
    const key = unique();
    await connect(t).kv.put(key, "old");
    await assert.rejects(connect(t, endpoints).kv.put(key, "new"), OutcomeUnknownError);
    assert.equal((await connect(t, endpoints).kv.get(key))?.value, "old");
  }
});

test("no retry starts without time for its response, so a refused write has a known outcome", async (t) => {
  const timeoutMs = 600_000;
  let attempts = 0;
  const endpoint = await proxy(t, (_, response) => {
    if (++attempts > 1) return true;
    suspend(t, giveUp - now() - 200);
    return refuse(response, "elsewhere");
  });

  const giveUp = now() + timeoutMs;
  await assert.rejects(connect(t, endpoint, { timeoutMs }).kv.put("a", ""), /UnavailableError.*refused/);
});

test("a queued call is not sent without time for its response", async (t) => {
  const db = connect(t, await proxy(t, () => true), { timeoutMs: 1000 });
  const blockers = new AbortController();
  const admitted = Array.from({ length: 32 }, () => db.kv.put("a", "", { signal: blockers.signal }));
  const queued = assert.rejects(db.kv.put("a", ""), /UnavailableError.*behind other calls/);

  setTimeout(() => blockers.abort(), 985);
  await Promise.all([queued, Promise.allSettled(admitted)]);
});

test("during an outage, a first resolver starts empty, and a campaign keeps trying", async (t) => {
  let isDown = true;
  const endpoint = await proxy(t, (_, response) => isDown && refuse(response, "elsewhere"));
  const warnings: string[] = [];
  const db = connect(t, endpoint, { timeoutMs: 1000, onWarning: (text) => warnings.push(text) });
  const name = unique();
  const elected = new AbortController();
  const campaign = db.election(name).run("", { signal: elected.signal }, () => elected.abort());

  await Promise.all([
    db.resolve(name).then((resolver) => assert.equal(resolver.pick(), undefined)),
    until(() => warnings.some((text) => text.includes("campaign"))),
  ]);
  isDown = false;
  await campaign;
  assert.ok(elected.signal.aborted);
});

test("a wait limit covers opening the session; without one, the timeout does", async (t) => {
  const endpoint = await proxy(t, () => true);
  await Promise.all([
    assert.rejects(
      connect(t, endpoint, { timeoutMs: 3_600_000 }).locks.acquire("a", { waitMs: 1 }),
      UnavailableError,
    ),
    assert.rejects(connect(t, endpoint, { timeoutMs: 200 }).locks.acquire("a"), /no response|timed out/),
  ]);
});

test("a waiter outlasts a full quota and the expiry of its session", async (t) => {
  let refusals = 2;
  const endpoint = await proxy(t, (_, response) => refusals-- > 0 && refuse(response, "never", "QUOTA"));
  const blocker = await connect(t, ENDPOINTS, { ttlMs: 600_000 }).locks.acquire(unique());
  const waiting = connect(t, endpoint, { ttlMs: 120_000 }).locks.acquire(blocker.name, { waitMs: 180_000 });
  await fault("queued", blocker.name, "1");

  suspend(t, 120_000);
  await blocker.release();
  (await waiting).check();
});

test("another cluster is refused, whatever its revision", async (t) => {
  let revision = "";
  const endpoint = await proxy(
    t,
    (_, response) => revision && response.end(JSON.stringify({ header: { cluster_id: "171", revision } })),
  );
  const db = connect(t, endpoint, { ttlMs: 600_000 });
  const lock = await db.locks.acquire(unique());

  for (revision of ["1", "9007199254740993"]) {
    await assert.rejects(db.kv.get("a"), ClusterChangedError);
    lock.check();
  }

  revision = "";
  await lock.kv.put(lock.name, "");
});

test("a cluster without tracked acquisitions is refused", async (t) => {
  const endpoint = await proxy(t, (_, response) =>
    response.end('{"header":{},"session":{"id":"1","ttl":"15"}}'),
  );
  await assert.rejects(connect(t, endpoint).locks.acquire("a"), { reason: "UNTRACKED" });
});

test("resolvers share a connection, which ends with the client", async (t) => {
  const sockets: ServerResponse["socket"][] = [];
  const db = connect(t, await proxy(t, (_, response) => void sockets.push(response.socket)));
  const service = unique();
  const [first, second] = await Promise.all([db.resolve(service), db.resolve(service)]);

  first.close();
  await db.register(service, { port: 80 });
  await until(() => second.pick());
  second.close();
  assert.throws(() => second.pick(), ClosedError);

  assert.equal((await db.resolve(service)).pick()?.port, 80);
  assert.ok(!sockets[0]!.destroyed);
  await db.locks.request(service, () => {});
  await db.close();
  await until(() => sockets.every((socket) => socket!.destroyed));
});

test("a resolver keeps its instances after a refusal, and retries", async (t) => {
  const streams: ServerResponse[] = [];
  const endpoint = await proxy(t, (_, response) => streams.push(response) === 2 && refuse(response, "never"));
  const service = unique();
  const instance = await connect(t).register(service, { port: 80 });
  const warnings: string[] = [];
  const resolver = await connect(t, endpoint, { onWarning: (text) => warnings.push(text) }).resolve(service);

  streams[0]!.destroy();
  await until(() => warnings[0]);
  assert.equal(resolver.pick()?.id, instance.id);
  await instance.deregister();
  await until(() => !resolver.pick());
});
