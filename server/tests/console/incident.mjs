/** Builds an incident: 50 instances on 8 hosts, of which `node-3` dies. */

import { call, expire, openSession, register, stand } from "./cluster.mjs";

/** Registers the fleet, and returns a function that kills the host. `thumbnails` runs only there. */
export async function addFleet() {
  const doomed = [];
  for (let number = 1; number <= 8; number++) {
    const labels = { host: `node-${number}` };
    const session = await openSession(labels);
    const services = ["cart", "catalog", "gateway", "ledger", "profile", "stock", ...(number === 3 ? ["thumbnails", "thumbnails"] : [])];
    const add = (service, port) => register(service, `node-${number}.example:${port}`, { session, labels, endpoints: [{ host: `10.8.0.${number}`, port }] });

    await Promise.all(services.map((service, index) => add(service, 18_080 + index)));
    await call("/v1/locks/acquire", { locks: [{ name: `shard/${number}` }], session_id: session, owner_id: "main", labels });
    if (number === 3) doomed.push(session, await stand("compactor", "node-3", { labels }));
    if (number === 5) await stand("planner", "node-5", { labels });
  }
  return () => Promise.all(doomed.map(expire));
}

/** Starts the mass-loss protection of a service, and returns its name: three of its four instances go silent. */
export async function addProtectedService(service = "feed") {
  const session = await openSession({});
  await call("/v1/registry/set-policy", { service, policy: { max_loss_percent: 40 } });
  await register(service, "feed-0");
  for (const number of [1, 2, 3]) await register(service, `feed-${number}`, { session });
  await expire(session);
  return service;
}
