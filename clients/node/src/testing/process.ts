// A `tenured` process with a temporary data directory. Neither outlives the process of the tests.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync } from "node:fs";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { afterReading, keepAlive } from "../clock.js";
import { ClosedError, UnavailableError } from "../errors.js";
import { Latch, waitAny } from "../latch.js";
import { installationAdvice } from "./binary.js";

const START_MS = 30_000;
const LOG_MAX = 16_384;
/** Reads the server's current process ID, and cleans up when its input ends, even after a SIGKILL. */
const JANITOR = 'while read -r line; do pid=$line; done; [ -z "$pid" ] || kill -9 "$pid"; rm -rf "$0"';

export class ServerProcess {
  readonly #folder = mkdtempSync(join(tmpdir(), "tenure-test-"));
  readonly #janitor = spawn("/bin/sh", ["-c", JANITOR, this.#folder], {
    detached: true,
    env: { PATH: process.env.PATH },
    stdio: ["pipe", "ignore", "ignore"],
  });
  #server: ChildProcess | undefined;
  #removal: Promise<void> | undefined;

  constructor(
    readonly binary: string,
    readonly flags: readonly string[],
    readonly endpoint: string,
  ) {
    this.#janitor.unref();
  }

  /** Starts the server, after killing a running one, and waits until it serves. */
  async start(): Promise<void> {
    while (this.#server) await this.kill();
    if (this.#removal) throw new ClosedError("the test server was closed");

    const server = this.#spawn();
    const ready = new Latch();
    const failed = new Latch();
    let log = "";
    server.on("error", ({ message }) => failed.set(`${message}; ${installationAdvice()}`));
    server.on("close", () => failed.set("it has exited"));
    server.stderr!.on("data", (data) => {
      log = log.slice(-LOG_MAX) + String(data);
      if (log.includes("ready to serve")) ready.set();
    });

    await keepAlive(waitAny([ready, failed], START_MS, afterReading));
    if (ready.isSet) return;
    failed.set(`it did not log 'ready to serve' within ${START_MS} ms`);
    await this.kill();
    throw new UnavailableError(`cannot start ${this.binary}: ${String(failed.reason)}\n${log}`.trim());
  }

  async kill(): Promise<void> {
    if (!this.#server) return;
    this.#server.kill("SIGKILL");
    await keepAlive(once(this.#server, "exit"));
  }

  /** Kills the server and deletes its data. */
  remove(): Promise<void> {
    return (this.#removal ??= this.kill().then(async () => {
      this.#janitor.stdin.end();
      await keepAlive(once(this.#janitor, "exit"));
    }));
  }

  #spawn(): ChildProcess {
    const words = [
      `--data-dir=${this.#folder}`,
      `--listen-client-urls=http://${this.endpoint}`,
      `--advertise-client-urls=http://${this.endpoint}`,
      "--listen-peer-urls=http://127.0.0.1:0",
      ...this.flags,
    ];
    // The developer's TENURE_ and ETCD_ variables would configure the server.
    const env = { PATH: process.env.PATH };
    const server = spawn(this.binary, words, { env, stdio: ["ignore", "ignore", "pipe"] });
    if (!server.pid) return server;

    this.#server = server;
    this.#janitor.stdin.write(`${server.pid}\n`);
    server.on("exit", () => {
      this.#server = undefined;
      this.#janitor.stdin.write("\n");
    });

    server.unref();
    (server.stderr as Socket).unref();
    return server;
  }
}

export async function freeEndpoint(): Promise<string> {
  const listener = createServer().listen(0, "127.0.0.1");
  await once(listener, "listening");
  const { port } = listener.address() as AddressInfo;

  await once(listener.close(), "close");
  return `127.0.0.1:${port}`;
}
