/// <reference lib="esnext.disposable" preserve="true" />
// The module `tenure-client/testing`: a real server for the tests of applications.

import { Tenure } from "./client.js";
import { keepAlive } from "./clock.js";
import { Cluster } from "./connection/cluster.js";
import { Settings, type TenureOptions } from "./connection/settings.js";
import { ClosedError, RefusedError } from "./errors.js";
import { liveSessions, type Session } from "./holder/session.js";
import { waitAny } from "./latch.js";
import { findBinary } from "./testing/binary.js";
import { freeEndpoint, ServerProcess } from "./testing/process.js";
import { describe } from "./text.js";
import * as validate from "./validate.js";

const POLL_MS = 10;
const START_ATTEMPTS = 5;
/** Overrides the environment variables, which are meant for another cluster. */
const NO_CREDENTIALS = { caFile: "", certFile: "", keyFile: "", user: "" };

export interface TestServerOptions {
  /** The path of the server. Default: `TENURED`, or else the package `tenure-server`, or else the `PATH`. */
  binary?: string;
  /** Further flags of the server. */
  flags?: readonly string[];
}

interface Grant {
  session_id: string;
  owner_id?: string;
  token: string;
}

interface Leadership {
  vacant?: boolean;
  pause?: string;
  term: { token: string; leader: { session_id: string } };
}

interface Inspection {
  holders?: Grant[];
  lock?: { revoked?: Grant[] };
}

/**
 * A cluster of one member on a free port of 127.0.0.1. It does not keep the process alive, and is removed
 * with its data even if the tests crash.
 */
export class TestServer implements AsyncDisposable {
  /** `HOST:PORT`, for `new Tenure` or `TENURE_ENDPOINTS`. */
  readonly endpoint: string;
  readonly #process: ServerProcess;
  readonly #operator: Cluster;
  readonly #clients: Tenure[] = [];

  static async start(options: TestServerOptions = {}): Promise<TestServer> {
    validate.options(options, ["binary", "flags"]);
    const binary = validate.text("binary", options.binary ?? findBinary(), 1, Infinity);
    const flags = [options.flags ?? []].flat().map((flag) => validate.text("a flag", flag, 0, Infinity));

    for (let attempt = 1; ; attempt++) {
      const server = new ServerProcess(binary, flags, await freeEndpoint());
      try {
        await server.start();
        return new TestServer(server);
      } catch (error) {
        await server.remove();
        // Another process can take the port before the server does.
        if (attempt === START_ATTEMPTS || !describe(error).includes("in use")) throw error;
      }
    }
  }

  private constructor(server: ServerProcess) {
    this.endpoint = server.endpoint;
    this.#process = server;
    this.#operator = new Cluster(new Settings(this.endpoint, NO_CREDENTIALS));
  }

  /** Returns a new client, which is closed with the server. */
  client(options: TenureOptions = {}): Tenure {
    const client = new Tenure(this.endpoint, { ...NO_CREDENTIALS, ...options });
    this.#clients.push(client);
    return client;
  }

  /**
   * Takes a lock from its holders, and lets successors start without a delay. When it resolves, the
   * holders' signals have aborted. A holder in another process is awaited until it releases the lock
   * or its TTL has passed, and its lock delay applies. Rejects with `RefusedError` if the lock is not held.
   */
  async breakLock(name: string, reason = "broken by a test"): Promise<void> {
    validate.text("reason", reason, 0);
    const { holders = [] } = await keepAlive(this.#inspect(validate.text("name", name)));
    if (holders.length === 0) throw new RefusedError(`cannot break lock ${name}: it is not held`);

    await keepAlive(Promise.all(holders.map((grant) => this.#break(name, grant, reason))));
  }

  /**
   * Ends the current term of an election, as `breakLock` ends a grant. Rejects with `RefusedError` if there
   * is no leader.
   */
  async depose(name: string, reason = "deposed by a test"): Promise<void> {
    await keepAlive(this.#depose(validate.text("name", name), validate.text("reason", reason, 0)));
  }

  /** Starts an outage by killing the server. Holders lose their grants if it lasts for their TTL. */
  stop(): Promise<void> {
    return this.#process.kill();
  }

  /** Starts the server again with the same port and data, after stopping it if necessary. */
  restart(): Promise<void> {
    return this.#process.start();
  }

  /** Closes the clients from `client`, stops the server, and deletes its data. */
  async close(): Promise<void> {
    await Promise.all(this.#clients.splice(0).map((client) => client.close({ graceMs: 0 })));
    this.#operator.closed.set(new ClosedError("the test server was closed"));
    await this.#process.remove();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #inspect(name: string): Promise<Inspection> {
    return this.#operator.call<Inspection>("/v1/locks/inspect", { name, limit: 1000 });
  }

  #localSession(id: string): Session | undefined {
    const { clusterId } = this.#operator.timeline;
    return [...liveSessions].find((one) => one.id === id && one.timeline.clusterId === clusterId);
  }

  async #depose(name: string, note: string): Promise<void> {
    const inspect = (): Promise<Leadership> =>
      this.#operator.call<Leadership>("/v1/elections/leader", { name });
    const { vacant, term } = await inspect();
    if (vacant) throw new RefusedError(`cannot depose the leader of ${name}: there is none`);

    const session = this.#localSession(term.leader.session_id);
    const isUnaware = async (): Promise<boolean> => {
      if (!session) return (await inspect()).pause === "REVOCATION";
      return [...session.acquisitions.values()].some(
        (one) => one.token === BigInt(term.token) && !one.loss.isSet,
      );
    };

    const request = { name, token: term.token, note, skip_delay: session !== undefined };
    await this.#operator.call("/v1/elections/depose", request);
    while (await isUnaware()) await waitAny([], POLL_MS);
  }

  async #break(name: string, { session_id, owner_id, token }: Grant, reason: string): Promise<void> {
    const session = this.#localSession(session_id);
    const isUnaware = async (): Promise<boolean> => {
      if (!session) {
        return (await this.#inspect(name)).lock?.revoked?.some((one) => one.token === token) ?? false;
      }
      const acquisition = session.acquisitions.get(owner_id ?? "");
      return acquisition !== undefined && !acquisition.loss.isSet;
    };

    const request = { name, session_id, owner_id, token, reason };
    await this.#operator.call("/v1/locks/break", { ...request, skip_delay: session !== undefined });
    while (await isUnaware()) await waitAny([], POLL_MS);
  }
}
