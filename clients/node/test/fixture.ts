// Fixtures for all tests, which run under clients/conformance/cluster.py, with TENURE_BIN set.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { pipeline } from "node:stream";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { Tenure, type TenureOptions } from "../src/index.js";

export const execute = promisify(execFile);
export const ROOT = fileURLToPath(new URL("../..", import.meta.url));
export const ENDPOINTS = process.env.TENURE_ENDPOINTS ?? assert.fail("run the tests with .ci/steps/node.sh");
export const FIRST = ENDPOINTS.split(",")[0]!;

export function vectors<T>(name: string): T {
  return JSON.parse(readFileSync(`${ROOT}/../conformance/${name}.json`, "utf8")) as T;
}

export function unique(): string {
  return `n${randomUUID().slice(0, 8)}`;
}

export function folder(t: TestContext): string {
  const path = mkdtempSync(`${tmpdir()}/tenure-node-`);
  t.after(() => rmSync(path, { recursive: true, force: true, maxRetries: 5 }));
  return path;
}

export function connect(t: TestContext, endpoints = ENDPOINTS, options: TenureOptions = {}): Tenure {
  const db = new Tenure(endpoints, { timeoutMs: 30_000, onWarning: () => {}, ...options });
  t.after(() => db.close({ graceMs: 0 }));
  return db;
}

export async function fault(...words: string[]): Promise<void> {
  await execute(process.env.TENURE_FAULTS!, words, { timeout: 120_000 });
}

export async function post<T>(path: string, request: object, endpoint = FIRST): Promise<T> {
  const options = { method: "POST", body: JSON.stringify(request), headers: { connection: "close" } };
  const response = await fetch(`http://${endpoint}${path}`, options);
  const text = await response.text();
  assert.ok(response.ok, text);
  return JSON.parse(text) as T;
}

export async function stateOf(name: string): Promise<string> {
  return (await post<{ run: { state: string } }>("/v1/jobs/inspect", { name })).run.state;
}

export async function until(condition: () => unknown, seconds = 60): Promise<void> {
  const giveUp = performance.now() + seconds * 1000;
  while (!(await condition())) {
    assert.ok(performance.now() < giveUp, `never true: ${String(condition)}`);
    await sleep(10);
  }
}

/** Moves the wall clock forward, which the library takes for a suspend of the machine. */
export function suspend(t: TestContext, ms: number): void {
  const read = Date.now;
  t.mock.method(Date, "now", () => read() + ms);
}

export function block(ms: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** Runs a program with the client `db`, and returns its output once it has exited by itself. */
export async function program(code: string, env: NodeJS.ProcessEnv = {}): Promise<string> {
  const source = `import { Tenure } from "tenure-client"; const db = new Tenure(); ${code}`;
  const options = { cwd: ROOT, timeout: 60_000, env: { ...process.env, ...env } };
  return (await execute(process.execPath, ["--input-type=module", "--eval", source], options)).stdout;
}

/** Starts a proxy to the first member. It forwards each request for which `intercept` returns nothing. */
export async function proxy(
  t: TestContext,
  intercept: (path: string, response: http.ServerResponse) => unknown,
): Promise<string> {
  const server = http.createServer((request, response) => {
    if (intercept(request.url!, response)) return;

    const options = { method: "POST", headers: request.headers, agent: false };
    const upstream = http.request(`http://${FIRST}${request.url}`, options, (reply) => {
      pipeline(reply, response.writeHead(reply.statusCode!, reply.headers), () => {});
    });
    request.pipe(upstream).on("error", () => response.destroy());
    response.on("close", () => upstream.destroy());
  });

  await once(server.listen(0, "127.0.0.1"), "listening");
  // Hooks run in order, and the clients of this proxy have to close first.
  t.signal.addEventListener("abort", () => server.close().closeAllConnections());
  return `127.0.0.1:${(server.address() as AddressInfo).port}`;
}

export function refuse(response: http.ServerResponse, retry: string, reason = "", executed = "no"): true {
  response.writeHead(400, { "tenure-retry": retry, "tenure-executed": executed });
  response.end(JSON.stringify({ code: 9, message: "refused by the test", details: [{ reason }] }));
  return true;
}
