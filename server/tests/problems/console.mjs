/** Prints what the console's own modules make of a member: its problems, and the services in trouble. */

// Node has no address of a page.
globalThis.location = new URL(process.argv[2]);

const { Cluster } = await import("../../console/lib/cluster.js");
const { Permissions } = await import("../../console/lib/permissions.js");
const { currentReport, followProblems } = await import("../../console/lib/problems.js");
const { loadServices, serviceCondition } = await import("../../console/lib/registry.js");

const cluster = new Cluster(process.argv[2]);
const end = new AbortController();
cluster.isLeaderless = !(await cluster.document("status", end.signal)).leader;
await followProblems(cluster, end.signal);
const { items } = await loadServices({ cluster, permissions: new Permissions() }, end.signal);
end.abort();

const services = items.filter((service) => ["bad", "doubtful"].includes(serviceCondition(service).kind));
console.log(JSON.stringify({ ...currentReport(), services: services.map(({ name }) => name) }));
