// An application that uses the installed package, and appends what it does to a shared log.

import { appendFileSync, openSync } from "node:fs";
import { createServer } from "node:http";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

import { Tenure } from "tenure-client";

const PERIOD_MS = 1000;

// Opening it for each line would recreate it while the test removes the folder.
const events = openSync("events", "a");

function log(kind: string, value: string | number | bigint): void {
  appendFileSync(events, `${process.pid} ${kind} ${value}\n`);
}

const db = new Tenure(undefined, { ttlMs: 8000 });
const server = createServer((_, response) => response.end(String(process.pid)));
await once(server.listen(0, "127.0.0.1"), "listening");
await db.register("workers", {
  host: "127.0.0.1",
  port: (server.address() as AddressInfo).port,
  ttlMs: 8000,
});
const peers = await db.resolve("workers");

async function tick(): Promise<void> {
  await db.locks.once("workers/report", { perMs: PERIOD_MS }, async (lock, run) => {
    log("start", run.slot.getTime());
    await sleep(PERIOD_MS / 3, null, { signal: lock.signal });
    log("end", run.slot.getTime());
  });

  const pids = await Promise.all(
    peers.all.map(async ({ host, port }) => (await fetch(`http://${host}:${port}`)).text()),
  );
  log("peers", pids.sort().join());
}

setInterval(() => void tick().catch((error: unknown) => console.error(String(error))), PERIOD_MS);
await db.election("workers/main").run("", async (term) => {
  while (!term.signal.aborted) {
    log("leads", term.token);
    await sleep(50);
  }
});
