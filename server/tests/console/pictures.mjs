/**
 * Fills a cluster with a small production system in trouble, and takes a picture of every page in light, dark and phone
 * size. The election's is taken before the trouble begins, because the README shows it.
 * `CONSOLE_PICTURES=FOLDER .ci/steps/console.sh` runs it; server/packages/pictures puts some into the manual.
 */

import { setTimeout as sleep } from "node:timers/promises";

import { launch, newPage } from "./browser.mjs";
import { call, expire, fault, members, openSession, put, register, stand } from "./cluster.mjs";
import { addFleet, addProtectedService } from "./incident.mjs";

const { CONSOLE_PICTURES } = process.env;

const SERVICES = { checkout: 50, api: 12, orders: 10, search: 6, payments: 4, auth: 3, mailer: 2, reports: 1 };
const TEAMS = ["shop", "platform", "data"];
const PAGES = {
  overview: "",
  services: "services",
  service: "services/checkout",
  instance: "services/checkout?instance=checkout-7",
  protection: "services/feed",
  hosts: "hosts?filter=node-",
  host: "hosts/node-3",
  elections: "elections",
  locks: "locks",
  lock: "locks/jobs%2Fnightly",
  jobs: "jobs",
  sessions: "sessions",
  keys: "keys/config%2Fcheckout%2F",
  key: "keys/config%2Fcheckout%2Flimits",
  members: "members",
  access: "access",
  search: "search/check",
};
const VARIANTS = {
  "": { viewport: { width: 1440, height: 980 } },
  "-dark": { viewport: { width: 1440, height: 980 }, colorScheme: "dark" },
  "-phone": { viewport: { width: 390, height: 1200 } },
};

function healthOf(service, number) {
  if (service === "orders" && number > 3) return { health: "CRITICAL", note: "connection to the database refused" };
  if (service === "checkout" && [7, 31].includes(number)) return { health: "CRITICAL", note: "HTTP 503 from /healthz" };
  if (service === "payments" || (service === "checkout" && number % 19 === 0)) return { health: "WARNING", note: "slow upstream" };
  return {};
}

async function addServices() {
  for (const [index, [service, instances]] of Object.entries(SERVICES).entries()) {
    for (let number = 1; number <= instances; number++) {
      await register(service, `${service}-${number}`, {
        ...healthOf(service, number),
        endpoints: [{ name: "http", host: `10.0.${index + 1}.${number + 10}`, port: 8080, protocol: "http" }],
        zone: `eu-west-1${"abc"[number % 3]}`,
        version: number % 7 === 0 ? "2.4.0" : "2.3.1",
        labels: { team: TEAMS[index % 3], ...(number % 7 === 0 && { canary: "" }) },
      });
    }
  }
  await call("/v1/registry/set-instance", { service: "checkout", id: "checkout-12", drain: { reason: "kernel update" } });
  await call("/v1/registry/set-instance", { service: "checkout", id: "checkout-44", maintenance: true });
}

async function addLocksAndKeys() {
  for (const [name, contenders] of [["jobs/nightly", 4], ["jobs/invoices", 2], ["deploy/checkout", 1], ["migrations", 1]]) {
    for (let number = 1; number <= contenders; number++) {
      const labels = { host: `worker-${number}`, pid: String(1800 + name.length * number), command: `./run ${name}` };
      const request = { locks: [{ name }], session_id: await openSession(labels), owner_id: "main", labels };
      // A waiter's call ends with the cluster.
      call("/v1/locks/acquire", request).catch(() => {});
      await sleep(200);
    }
  }
  const limits = JSON.stringify({ requests_per_second: 500, burst: 50, retry: { attempts: 3, backoff_ms: 200 } });
  const values = { db_url: "postgres://db.internal/shop", limits, log_level: "info", "flags/new_cart": "on", "flags/coupons": "off" };
  for (const [name, value] of Object.entries(values)) await put(`config/checkout/${name}`, value);
  await call("/v3/auth/role/add", { name: "shop" });
  await call("/v3/auth/role/grant", { name: "shop", perm: { permType: "READWRITE", key: btoa("config/"), range_end: btoa("config0") } });
  await call("/v3/auth/user/add", { name: "deploy", password: "example" });
  await call("/v3/auth/user/grant", { user: "deploy", role: "shop" });
}

/** Sends a changing load for some seconds, so that the charts and the timeline have something to show. */
async function work(seconds) {
  for (const end = Date.now() + seconds * 1_000; Date.now() < end; ) {
    await put(`jobs/${Date.now() % 100}`, "done".repeat(100));
    await sleep(40 + 30 * Math.sin(Date.now() / 4_000));
  }
}

async function failOver() {
  const name = "db/main";
  await call("/v1/elections/policy", { name, set: { lock_delay_s: 4 } });
  const sessions = [];
  for (const number of [1, 2, 3, 4]) sessions.push(await stand(name, `pg-${number}`, { value: `10.0.9.${number}:5432` }));
  await stand("scheduler", "cron-1");
  await stand("scheduler", "cron-2");

  await work(20);
  await expire(sessions[0]);
  await work(25);
  const { term } = await call("/v1/elections/leader", { name });
  await call("/v1/elections/resign", { name, token: term.token, stand_again: true, note: "planned restart" });
  await work(20);
}

async function takePictures(browser, pages) {
  for (const [variant, options] of Object.entries(VARIANTS)) {
    const page = await newPage(browser, options);
    for (const [name, path] of Object.entries(pages)) {
      await page.goto(`${members[0]}/ui/#/${path}`);
      await page.locator("main :is(.command, .summary, .empty)").first().waitFor();
      await sleep(name === "overview" || name === "members" ? 2_500 : 300);
      await page.screenshot({ path: `${CONSOLE_PICTURES}/${name}${variant}.png` });
    }
    await page.close();
  }
}

const browser = await launch();
const killHost = await addFleet();
const indexer = await stand("search/indexer", "indexer-1");
await failOver();
await takePictures(browser, { election: "elections/db%2Fmain" });

await addServices();
await addLocksAndKeys();
await work(20);
await expire(indexer);
await killHost();
await addProtectedService();

// The load ends with the quorum.
work(3_600).catch(() => {});
await takePictures(browser, PAGES);
fault("kill", "1");
fault("kill", "2");
await sleep(5_000);
await takePictures(browser, { "no-quorum": "" });
await browser.close();
process.exit();
