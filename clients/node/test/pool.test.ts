// The reuse of idle connections.

import assert from "node:assert/strict";
import type { Socket } from "node:net";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";

import { Members } from "../src/connection/members.js";
import { Settings } from "../src/connection/settings.js";
import { connect, proxy, suspend, until } from "./fixture.js";

const LAST_RESPONSE = "HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\n\r\n";

/** Starts a member that finds no key, and records the connection of each read. */
async function member(t: TestContext, keepAlive: string): Promise<{ endpoint: string; sockets: Socket[] }> {
  const sockets: Socket[] = [];
  const endpoint = await proxy(t, (path, response) => {
    if (path.endsWith("/range")) sockets.push(response.socket!);
    return response.writeHead(200, { "keep-alive": keepAlive }).end('{"header":{}}');
  });
  return { endpoint, sockets };
}

for (const [keepAlive, idleMs] of [
  ["timeout=1", 0],
  ["timeout=4", 3100],
  ["timeout=600", 20_100],
] as const) {
  test(`after the hint ${keepAlive}, a connection is not used once it was idle for ${idleMs} ms`, async (t) => {
    const { endpoint, sockets } = await member(t, keepAlive);
    const { kv } = connect(t, endpoint);
    await kv.get("a");
    const used = sockets.splice(0);

    suspend(t, idleMs);
    await kv.get("a");
    assert.ok(!used.includes(sockets[0]!));
  });
}

for (const isRead of [true, false]) {
  test(`${isRead ? "read" : "unread"} data on an idle connection is no response, and fails no attempt`, async (t) => {
    const { endpoint, sockets } = await member(t, "timeout=600");
    const { current } = new Members(new Settings(endpoint, {}));
    t.after(() => current.retire());
    const limits = { giveUp: Infinity, timeoutMs: 60_000, stops: [] };
    const exchange = { path: "/range", headers: {}, body: "{}", ...limits };

    // A busy kernel may deliver the data only after the request.
    await until(async () => {
      await current.send(exchange);
      sockets.at(-1)!.write(LAST_RESPONSE);
      if (isRead) await setImmediate().then(() => setImmediate());
      return (await current.send(exchange)).status === 200;
    });
    assert.notEqual(sockets.at(-1), sockets.at(-2));
  });
}
