// Uses each recipe once, with the cluster in TENURE_ENDPOINTS:
//
//   ./build && node dist/examples/tour.js

import { Tenure } from "tenure-client";

const db = new Tenure();

await db.locks.request("tour/import", { waitMs: 30_000 }, async (lock) => {
  // The cluster refuses this write if the lock has been lost.
  await lock.kv.put("tour/import/step", "7");
  console.log(`imported with token ${lock.token}`);
});

const report = await db.locks.once("tour/report", { perMs: 3_600_000 }, (_lock, run) => {
  console.log(`reporting for ${run.slot.toISOString()}`);
});
if (!report.ran) console.log(`${report.run.host} has already reported in this hour`);

const web = await db.register("tour-web", { host: "127.0.0.1", port: 8080 });
const peer = (await db.resolve("tour-web")).pick();
console.log(`${web.id} found ${peer?.host}:${peer?.port}`);

const term = await db.election("tour/main").lead("127.0.0.1:8080");
console.log(`leading with token ${term.token}`);
await term.release();

// This also deregisters the instance.
await db.shutdown({ graceMs: 25_000 });
