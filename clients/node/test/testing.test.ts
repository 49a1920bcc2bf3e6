// The server for the tests of applications.

import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { test } from "node:test";

import { ClosedError, StaleError, UnavailableError } from "../src/index.js";
import { TestServer } from "../src/testing.js";
import { connect, folder, program, until } from "./fixture.js";

const binary = `${process.env.TENURE_BIN}/tenured`;

test("all holders know of a break when it returns, and the lock is free", async (t) => {
  await using server = await TestServer.start({ binary });
  await using own = connect(t, server.endpoint);
  const clients = [own, server.client()];

  for (let round = 0; round < 10; round++) {
    const locks = await Promise.all(
      clients.map((db) => db.locks.acquire("a", { of: 2, lockDelayMs: 600_000 })),
    );
    await server.breakLock("a");
    for (const lock of locks) assert.throws(() => lock.check(), /LostError.*revoked/);

    await assert.rejects(locks[0]!.kv.put("a", ""), StaleError);
    await own.locks.request("a", { waitMs: 0 }, () => {});
    for (const lock of locks) assert.equal(await lock.release(), false);
  }
  await assert.rejects(server.breakLock("a"), /it is not held/);
});

test("a break waits for a holder in another process", async () => {
  await using server = await TestServer.start({ binary });
  const { kv } = server.client();
  const output = program(
    `await db.locks.request("a", async ({ signal }) => {
      await db.kv.put("state", "working");
      while (!signal.aborted) await new Promise((resolve) => setTimeout(resolve, 200));
      await db.kv.put("state", "stopped");
    }).catch((error) => console.log(error.name));`,
    { TENURE_ENDPOINTS: server.endpoint },
  );

  await until(() => kv.get("state"));
  await server.breakLock("a");
  assert.equal((await kv.get("state"))?.value, "stopped");
  assert.equal(await output, "LostError\n");
});

test("a deposed leader knows it when the call returns, and the next one starts", async () => {
  await using server = await TestServer.start({ binary });
  const first = await server.client().election("e").lead("value");
  await server.depose("e");
  assert.throws(() => first.check(), /LostError/);

  const second = await server.client().election("e").lead("value");
  await Promise.all([first.release(), second.release()]);
  await assert.rejects(server.depose("e"), /there is none/);
});

test("an outage ends grants and keeps the data", async () => {
  await using server = await TestServer.start({ binary });
  const db = server.client({ ttlMs: 2000 });
  await db.kv.put("a", "kept");
  const lock = await db.locks.acquire("a");

  await server.stop();
  await assert.rejects(server.client({ timeoutMs: 200 }).kv.get("a"), UnavailableError);
  await until(() => lock.signal.aborted);
  await lock.release();
  await server.restart();
  assert.equal((await db.kv.get("a"))?.value, "kept");

  await server.close();
  await assert.rejects(server.restart(), ClosedError);
});

test("a failed start names its cause", async () => {
  await assert.rejects(TestServer.start({ binary: `${binary}-missing` }), /ENOENT.*set TENURED/);
  await assert.rejects(TestServer.start({ binary, flags: ["--no-such-flag"] }), /no-such-flag/);
});

for (const [ending, code] of [
  ["forgets to close", ""],
  ["is killed", "process.kill(process.pid, 9)"],
]) {
  test(`a test that ${ending} leaves neither server nor data`, async (t) => {
    const home = folder(t);
    const output = await program(
      `import { TestServer } from "tenure-client/testing";
      console.log((await TestServer.start()).endpoint); ${code}`,
      { TENURED: binary, TMPDIR: home, ETCD_DATA_DIR: `${home}/ignored` },
    ).catch((error: { signal: string; stdout: string }) => (error.signal === "SIGKILL" ? error.stdout : ""));

    assert.match(output, /^127.0.0.1:\d+\n$/);
    await until(() => readdirSync(home).length === 0);
    await until(() =>
      fetch(`http://${output.trim()}/version`).then(
        () => false,
        () => true,
      ),
    );
  });
}
