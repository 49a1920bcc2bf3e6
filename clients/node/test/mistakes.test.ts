// Habits from other libraries, and outages at awkward moments, either work or fail loudly.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import http from "node:http";
import { test } from "node:test";

import { BusyError, DeadlockError, OutcomeUnknownError, RefusedError } from "../src/index.js";
import { connect, ENDPOINTS, proxy, refuse, unique, until, vectors } from "./fixture.js";

test("a nested request that would wait for itself fails", async (t) => {
  const { locks } = connect(t);
  const nothing = (): void => {};

  for (const [small, large] of [
    [{ mode: "shared" }, {}],
    [
      { permits: 1, of: 3 },
      { permits: 3, of: 3 },
    ],
  ] as const) {
    const name = unique();
    await locks.request(name, small, async () => {
      await locks.request(name, small, nothing);
      await assert.rejects(locks.request(name, large, nothing), DeadlockError);
      await assert.rejects(locks.request(name, { ...large, waitMs: 1 }, nothing), BusyError);
    });
    await locks.request(name, large, () => assert.rejects(locks.acquire(name, large), DeadlockError));
  }
});

test("a registration outlasts an outage at its start", async (t) => {
  let isAway = true;
  const warnings: string[] = [];
  const endpoint = await proxy(t, (_, response) => isAway && refuse(response, "elsewhere"));
  const db = connect(t, endpoint, { timeoutMs: 1000, onWarning: (text) => warnings.push(text) });
  const service = unique();

  await db.register(service, { port: 80 });
  isAway = false;
  await using resolver = await connect(t).resolve(service);
  await until(() => resolver.pick());
  assert.equal(warnings.length, 1, warnings.join());
});

test("background calls do not belong to the request that has started them", async (t) => {
  const trace = new AsyncLocalStorage<string>();
  const traces = new Map<string, string | undefined>();
  const send = http.request;
  t.mock.method(http, "request", (options: http.RequestOptions) => {
    traces.set(options.path!, trace.getStore());
    return send(options);
  });

  const db = connect(t, ENDPOINTS, { ttlMs: 3000 });
  await trace.run("first", async () => {
    await db.locks.request(unique(), () => {});
    await db.register(unique(), { port: 80, ttlMs: 3000 });
    await db.resolve(unique());
  });
  const lasting = ["/v1/sessions/beat", "/v1/sessions/follow", "/v1/registry/beat", "/v1/registry/watch"];
  await until(() => lasting.every((path) => traces.has(path)));
  assert.deepEqual(
    lasting.filter((path) => traces.get(path)),
    [],
  );
  assert.equal(traces.get("/v1/locks/acquire"), "first");
});

test("a JSON page with the status 200 is not a response", async (t) => {
  let page = "";
  const db = connect(t, await proxy(t, (_, response) => page && response.writeHead(200).end(page)));
  await db.kv.get(unique());

  for (page of ['{"status":"maintenance"}', '{"result":"ok"}', '{"header":"Maintenance"}']) {
    await assert.rejects(db.kv.put(unique(), ""), OutcomeUnknownError);
  }
});

test("a page is an outage once the cluster has been reached", async (t) => {
  type Samples = { proxy_pages_after_contact: { status: number; retry: string }[] };
  let page = 0;
  const db = connect(t, await proxy(t, (_, response) => page && response.writeHead(page).end("a page")));
  await db.kv.get(unique());

  for (const { status, retry } of vectors<Samples>("retries").proxy_pages_after_contact) {
    page = status;
    await assert.rejects(db.kv.put(unique(), ""), retry === "never" ? RefusedError : OutcomeUnknownError);
  }
});
