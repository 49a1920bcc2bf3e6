// The connections to one address.

import http from "node:http";
import type { Socket } from "node:net";

import { inBackground } from "../background.js";
import { after, now } from "../clock.js";

const IDLE_MS = 20_000;
const IDLE_CONNECTIONS_MAX = 32;
/** An idle connection is closed so much earlier than the peer has announced. */
const HINT_MARGIN_MS = 1000;
const TCP_KEEPALIVE_MS = 1000;

interface Connection {
  readonly socket: Socket;
  /** The time for which it may be idle; 0 until its request has a response. */
  idleMs: number;
  /** Set while it is idle. */
  expiry: { at: number; cancel: () => void } | undefined;
}

/**
 * Gives each request the most recently used connection, or a new one. Node's own pool serves any number
 * of hosts and queues requests, which takes a fifth of the CPU time of a call.
 */
export class Pool extends http.Agent {
  readonly #connect: () => Socket;
  readonly #idle: Connection[] = [];

  constructor(connect: () => Socket) {
    super({ keepAlive: true, maxFreeSockets: IDLE_CONNECTIONS_MAX });
    this.#connect = connect;
  }

  override createConnection(): Socket {
    return this.#connect().setNoDelay().unref();
  }

  /** Assigns a connection to a request. `http.request` calls this. */
  addRequest(request: http.ClientRequest): void {
    const reused = this.#takeIdle();
    const connection = reused ?? inBackground(() => this.#open());

    connection.idleMs = 0;
    request.reusedSocket = reused !== undefined;
    request.on("response", (response) => (connection.idleMs = idleMsAfter(response)));
    request.onSocket(connection.socket);
  }

  closeIdle(): void {
    for (const { socket } of this.#idle.splice(0)) socket.destroy();
  }

  #takeIdle(): Connection | undefined {
    for (let connection = this.#idle.pop(); connection; connection = this.#idle.pop()) {
      const { at, cancel } = connection.expiry!;
      cancel();
      connection.expiry = undefined;

      // A blocked event loop delays the timer.
      if (connection.socket.writable && now() < at) return connection;
      connection.socket.destroy();
    }
    return undefined;
  }

  #open(): Connection {
    const socket = this.createConnection();
    const connection: Connection = { socket, idleMs: 0, expiry: undefined };

    socket.on("free", () => this.#keep(connection));
    // Unrequested data, such as a proxy's 408, would pass for the response to the next request.
    socket.on("data", () => connection.expiry && socket.destroy());
    // An error closes the socket, and a request that uses it has its own listener.
    socket.on("error", () => {});
    socket.on("close", () => {
      connection.expiry?.cancel();
      const index = this.#idle.indexOf(connection);
      if (index >= 0) this.#idle.splice(index, 1);
    });
    return connection;
  }

  #keep(connection: Connection): void {
    const { socket, idleMs } = connection;
    if (idleMs <= 0 || this.#idle.length >= this.maxFreeSockets) return void socket.destroy();

    // The finished request would keep its body and its response in memory.
    (socket as { _httpMessage?: unknown })._httpMessage = null;
    socket.setKeepAlive(true, TCP_KEEPALIVE_MS);
    connection.expiry = { at: now() + idleMs, cancel: after(idleMs, () => socket.destroy()) };
    this.#idle.push(connection);
  }
}

/** Returns the time for which a connection may be idle after a response. */
function idleMsAfter({ headers }: http.IncomingMessage): number {
  const hint = headers["keep-alive"];
  const seconds = hint && /^timeout=(\d+)/.exec(String(hint))?.[1];
  return seconds ? Math.min(Number(seconds) * 1000 - HINT_MARGIN_MS, IDLE_MS) : IDLE_MS;
}
