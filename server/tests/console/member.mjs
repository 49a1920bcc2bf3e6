/** Runs a member for a test that needs other flags than those of `clients/conformance/cluster.py`. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";

const { TENURED = "tenured" } = process.env;

/** Returns a port that is free now. */
async function freePort() {
  const listener = createServer().listen(0, "127.0.0.1");
  await once(listener, "listening");
  const { port } = listener.address();
  await new Promise((resolve) => listener.close(resolve));
  return port;
}

/** Starts a member, and waits until it serves. `join` adds its peer URL to a cluster, and returns the others as `NAME=URL`. */
export async function startMember({ name = "default", scheme = "http", flags = [], join } = {}) {
  const home = mkdtempSync(`${tmpdir()}/tenure-console-`);
  const address = `${scheme}://127.0.0.1:${await freePort()}`;
  const peer = `http://127.0.0.1:${await freePort()}`;
  const settings = {
    name,
    "data-dir": home,
    "listen-client-urls": address,
    "advertise-client-urls": address,
    "listen-peer-urls": peer,
    "initial-advertise-peer-urls": peer,
    "initial-cluster": [...((await join?.(peer)) ?? []), `${name}=${peer}`].join(","),
    "initial-cluster-state": join ? "existing" : "new",
  };
  const words = [...Object.entries(settings).map(([flag, value]) => `--${flag}=${value}`), ...flags];
  const server = spawn(TENURED, words, { stdio: ["ignore", "ignore", "pipe"] });
  const exit = once(server, "exit");

  await new Promise((resolve, reject) => {
    let log = "";
    server.stderr.on("data", (text) => {
      log += text;
      if (log.includes("ready to serve")) resolve();
    });
    void exit.then(() => reject(new Error(log)));
  });
  const stop = async () => {
    server.kill("SIGKILL");
    await exit;
    rmSync(home, { recursive: true, force: true });
  };
  return { address, home, stop };
}
