// Replays the shared vectors of clients/conformance/.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import { test } from "node:test";

import { Patience, worthMoving } from "../src/connection/chooser.js";
import { parseEndpoints } from "../src/connection/endpoint.js";
import { decode, Fault, type Reply } from "../src/connection/response.js";
import { RefusedError, Tenure } from "../src/index.js";
import { parseGuard } from "../src/recipes/guard.js";
import { connect, post, unique, vectors } from "./fixture.js";

test("endpoints.json", () => {
  type Sample = {
    text: string;
    has_ca?: boolean;
    endpoints: { host: string; port: number; tls_name?: string }[];
  };
  const { accepted, refused } = vectors<Record<"accepted" | "refused", Sample[]>>("endpoints");

  for (const { text, has_ca = false, endpoints } of accepted) {
    const expected = endpoints.map(({ tls_name, ...rest }) =>
      tls_name ? { ...rest, tlsName: tls_name } : rest,
    );
    assert.deepEqual(parseEndpoints(text, has_ca), expected);
  }
  for (const { text } of refused) assert.throws(() => new Tenure(text), /^TypeError(?!.*secret)/, text);
});

test("members.json", () => {
  const samples = vectors<{
    patience: { name: string; calls_ms: number[]; patience_ms: number }[];
    moves: { name: string; own_ms: number; others_ms: (number | null)[]; to: number | null }[];
  }>("members");

  for (const { name, calls_ms, patience_ms } of samples.patience) {
    const patience = new Patience();
    for (const ms of calls_ms) patience.record(ms);
    assert.equal(patience.ms, patience_ms, name);
  }
  for (const { name, own_ms, others_ms, to } of samples.moves) {
    const costs = others_ms.map((ms) => ms ?? Infinity);
    assert.equal(worthMoving(own_ms, costs), to ?? -1, name);
  }
});

test("retries.json", () => {
  type Sample = {
    status: number;
    code: number;
    message: string;
    reason?: string;
    metadata?: Reply["headers"];
    retry: string;
    executed?: string;
  };
  const { errors, proxy_pages } = vectors<Record<"errors" | "proxy_pages", Sample[]>>("retries");
  const check = (sample: Sample, reply: Reply): void => {
    const { result } = decode(reply);
    assert.ok(result instanceof Error);
    const next =
      result instanceof Fault ? [result.kind, result.mayBeDone ? "unknown" : "no"] : ["never", undefined];
    assert.deepEqual(next, [sample.retry, sample.executed], JSON.stringify(reply));
  };

  for (const sample of errors) {
    const status = { code: sample.code, message: sample.message, details: [{ reason: sample.reason }] };
    check(sample, { status: 400, headers: sample.metadata ?? {}, body: JSON.stringify(status) });
    check(sample, {
      status: 200,
      headers: {},
      body: JSON.stringify({ error: { ...status, ...sample.metadata } }),
    });
  }
  for (const sample of proxy_pages) {
    for (const body of ["<h1>Error</h1>", "", "null", '{"code":503}']) {
      check(sample, { status: sample.status, headers: {}, body });
    }
  }
});

test("guards.json", async (t) => {
  const { grants, accepted, refused, guards_max, bytes_max } = vectors<{
    grants: { locks?: string[]; election?: string; permits?: number; of?: number; text: string }[];
    accepted: { text: string; guards: object[] }[];
    refused: string[];
    guards_max: number;
    bytes_max: number;
  }>("guards");
  const db = connect(t);

  for (const { locks = [], election, permits, of, text } of grants) {
    if (locks.length > 1) continue;
    await using held = await (election
      ? db.election(election).lead("")
      : db.locks.acquire(locks[0]!, { permits, of }));
    assert.match(
      held.guard,
      new RegExp(`^${text.replace(/SESSION|OWNER/g, "\\w+").replace("TOKEN", String(held.token))}$`),
    );
    await db.kv.guarded(held.guard).put(unique(), "");
  }

  for (const { text, guards } of accepted) {
    const parsed = parseGuard(text).map((one) => ({
      key: Buffer.from(one.key, "base64").toString(),
      token: one.create_revision,
    }));
    assert.deepEqual(parsed, guards);
  }
  const most = Array(guards_max).fill("a=1").join();
  const longest = "=1".padStart(bytes_max, "a");
  db.kv.guarded(most).guarded(longest);
  for (const text of [...refused, `${most},a=1`, `a${longest}`]) {
    assert.throws(() => db.kv.guarded(text), /guard/, text);
  }
});

test("once.json: the records, as slots and decisions are the server's", async (t) => {
  const { readable, unreadable, written } = vectors<{
    readable: string[];
    unreadable: string[];
    written: { slot: number };
  }>("once");
  const db = connect(t);
  const slot = new Date(written.slot * 1000);
  const runAfter = async (record: string): Promise<Date> => {
    const name = unique();
    await db.kv.put(`once/${name}`, record);
    return (await db.locks.once(name, { slot }, () => assert.fail(record))).run.slot;
  };

  for (const record of [...readable, JSON.stringify(written)]) assert.deepEqual(await runAfter(record), slot);
  for (const record of unreadable) await assert.rejects(runAfter(record), RefusedError);
});

test("traffic.json", async (t) => {
  type Sample = { id: string; weight: number; health: string[]; changes: object[]; share: number };
  const db = connect(t);

  for (const samples of Object.values(vectors<{ services: Record<string, Sample[]> }>("traffic").services)) {
    const service = unique();
    await post("/v1/registry/set-policy", { service, policy: { down: 1, ttl_s: 600 } });
    for (const { id, weight, health, changes } of samples) {
      const identity = { service, id, incarnation: 1 };
      await post("/v1/registry/register", { registration: { ...identity, weight }, health: health[0] });
      for (const next of health.slice(1)) {
        await post("/v1/registry/beat", { heartbeats: [{ ...identity, health: next }] });
      }
      for (const change of changes) await post("/v1/registry/set-instance", { service, id, ...change });
    }

    const resolver = await db.resolve(service);
    const expected = samples.flatMap(({ id, share }) => Array<string>(share).fill(id)).sort();
    assert.deepEqual(
      resolver.all.map(({ id }) => id),
      [...new Set(expected)],
    );

    let draws = 0;
    const random = t.mock.method(Math, "random", () => (draws++ + 0.5) / expected.length);
    assert.deepEqual(
      expected.map(() => resolver.pick()?.id),
      expected,
    );
    random.mock.restore();
  }
});

test("a registration names this machine unless its host is elsewhere", async (t) => {
  type Found = { instances: [{ registration: { machine?: string } }] };
  const db = connect(t);
  const local = ["", "127.0.0.1", `${hostname()}.example`];

  for (const host of [...local, "203.0.113.9", `${hostname()}0`]) {
    const service = unique();
    await db.register(service, { host, port: 80 });
    const { instances } = await post<Found>("/v1/registry/lookup", { services: { service } });
    assert.equal(instances[0].registration.machine, local.includes(host) ? hostname() : undefined, host);
  }
});
