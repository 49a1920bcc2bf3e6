/** Talks to the three members that `clients/conformance/cluster.py` runs. */

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { setTimeout as sleep } from "node:timers/promises";

const { TENURE = "tenure", TENURE_ENDPOINTS = "", TENURE_FAULTS = "" } = process.env;

export const members = TENURE_ENDPOINTS.split(",").map((endpoint) => `http://${endpoint}`);

export const fault = (...words) => execFileSync(TENURE_FAULTS, words, { encoding: "utf8" });

/** Starts a fault without waiting for its end, which a start without a quorum does not reach. */
fault.begin = (...words) => spawn(TENURE_FAULTS, words, { stdio: "ignore" }).unref();

/** Runs `tenure` to its end, and returns its output. */
export const run = (...words) => execFileSync(TENURE, words, { encoding: "utf8", stdio: "pipe" });

/** Runs `tenure` until a test has ended. */
export function keepRunning(context, ...words) {
  const command = spawn(TENURE, words, { stdio: "ignore" });
  context.after(() => command.kill("SIGKILL"));
  return command;
}

/** Repeats a check until it returns something, and returns that. */
export async function until(check) {
  for (const deadline = Date.now() + 60_000; Date.now() < deadline; await sleep(50)) {
    const result = await check();
    if (result) return result;
  }
  throw new Error(`timed out: ${check}`);
}

export const call = (path, body) => callAt(members[0], path, body);

export async function callAt(address, path, body) {
  const response = await fetch(`${address}${path}`, { method: "POST", body: JSON.stringify(body) });
  assert.equal(response.status, 200, `${path}: ${await response.clone().text()}`);
  return response.json();
}

export const base64 = (value) => Buffer.from(value).toString("base64");

export const put = (key, value, lease) => call("/v3/kv/put", { key: base64(key), value: base64(value), lease });

/** Opens a session that outlasts the test, and returns its id. */
export const openSession = async (labels) => (await call("/v1/sessions/open", { ttl: "3600", labels })).session.id;

/** Ends a session without waiting for its owner, as after its TTL. */
export const expire = (session) => call("/v1/sessions/kill", { session, skip_delay: true });

/** Registers an instance that outlasts the test. `more` has further fields of the registration. */
export function register(service, id, { health = "PASSING", note, ...more } = {}) {
  const registration = { service, id, incarnation: 1, ttl_s: 3600, ...more };
  return call("/v1/registry/register", { registration, health: `HEALTH_${health}`, note });
}

/** Makes a candidate with a session of its own, and returns the session's id. */
export async function stand(name, id, more = {}) {
  const session = await openSession({ host: id, pid: "4211", command: `elect ${name}` });
  await call("/v1/elections/stand", { name, candidate_id: id, session_id: session, ...more });
  return session;
}

/** Acquires a lock with a session of its own, and returns the session's id. `more` has further fields of the request. */
export async function acquire(name, owner_id, more = {}) {
  const session = await openSession(more.labels);
  await call("/v1/locks/acquire", { locks: [{ name }], session_id: session, owner_id, ...more });
  return session;
}

export async function leaderOf(name) {
  const { vacant, term } = await call("/v1/elections/leader", { name });
  return vacant ? undefined : term.leader.id;
}

export const hex = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);
