// HTTP/1.1 to one address. Each request has a connection to itself, so none delays a renewal.

import http from "node:http";
import net from "node:net";
import tls from "node:tls";

import { afterReading, now, Stopwatch } from "../clock.js";
import { Latch, onAny, type Stops, throwIfStopped } from "../latch.js";
import { authority, type Endpoint } from "./endpoint.js";
import { Pool } from "./pool.js";
import { Fault, type Reply } from "./response.js";
import type { Settings } from "./settings.js";

const CONNECT_MS = 3000;
/** Below the greatest length of a string. */
const BODY_MAX = 256 << 20;

export interface Limits {
  /** The time at which the attempt fails. While it progresses, the process's own work is added. */
  giveUp: number;
  /** The longest time without data. */
  timeoutMs: number;
  stops: Stops;
}

/** An older member lacks the newest fields. */
const HEADERS = ["content-type", "application/json", "prefer", "handling=lenient"];

export interface Exchange extends Limits {
  path: string;
  headers: Record<string, string>;
  body: string;
  stream?: { silenceMs: number; onLine: (line: string) => void };
}

export class Member {
  readonly name: string;
  /** Ends the streams when the client moves to another member. */
  left = new Latch();
  /** Tells the open attempts that this member does not respond, while another does. */
  silent = new Latch();
  silentAt = -Infinity;
  answeredAt = -Infinity;
  /** The time at which the client last left it after a failure or silence. */
  failedAt = -Infinity;
  /** The successful calls since the client moved here. */
  successes = 0;
  /** It has refused the pinned cluster ID, and has not been found harmless since. */
  isSuspect = false;
  readonly #pool: Pool;

  constructor(
    readonly endpoint: Endpoint,
    /** The IP address; empty while the name is not resolved. */
    readonly address: string,
    settings: Settings,
  ) {
    this.name = authority(endpoint.host, endpoint.port);
    this.#pool = new Pool(() => this.#connect(settings));
  }

  /** The endpoint, with the IP address if it has a name. */
  get label(): string {
    return this.address === this.endpoint.host ? this.name : `${this.name} (${this.address})`;
  }

  /** Sends a request once. Throws a `Fault`, the reason of a stop, or the error of `onLine`. */
  async send(exchange: Exchange): Promise<Reply> {
    const { path, giveUp, stops, stream } = exchange;
    throwIfStopped(stops);
    // Node sends a list as it is, whereas it copies an object header by header.
    const headers = [
      "host",
      this.name,
      "content-length",
      String(Buffer.byteLength(exchange.body)),
      ...HEADERS,
    ];
    for (const [name, value] of Object.entries(exchange.headers)) headers.push(name, value);
    const request = http.request({ agent: this.#pool, method: "POST", path, headers });
    const stopwatch = new Stopwatch();
    const { promise: reply, resolve, reject } = Promise.withResolvers<Reply | undefined>();
    let isSent = false;
    let cancelTimer: (() => void) | undefined;

    const expectData = (ms: number): void => {
      cancelTimer?.();
      const leftMs = giveUp + stopwatch.busyMs - now();
      cancelTimer = afterReading(Math.min(ms, leftMs), () => reject(new Fault("no response", isSent)));
    };
    const onConnected = (): void => {
      isSent = true;
      expectData(exchange.timeoutMs);
    };
    const onError = (error: Error): void => {
      // Node refuses an idle connection that has unread data, which says nothing about the member.
      if (request.reusedSocket && !isSent) resolve(undefined);
      else reject(faultOf(error, request.socket, isSent));
    };

    const ignoreStops = onAny(stops, reject);
    const ignoreSilence = this.silent.onSet((fault) => isSent || reject(fault));
    request.on("error", onError);
    request.on(
      "close",
      () => request.socket?.destroyed && setImmediate(onError, new Error("connection closed")),
    );
    request.on("socket", (socket) => {
      if (!socket.connecting) return onConnected();

      const expectHandshake = (): void => expectData(Math.min(exchange.timeoutMs, CONNECT_MS));
      expectHandshake();
      socket.once("connect", expectHandshake);
      socket.once(this.endpoint.tlsName ? "secureConnect" : "connect", onConnected);
    });
    request.on("response", (response) => {
      this.answeredAt = now();
      response.on("error", onError);
      response.on("data", () => {
        if (!request.destroyed && !response.complete) expectData(stream?.silenceMs ?? exchange.timeoutMs);
      });
      read(response, response.statusCode === 200 ? stream?.onLine : undefined, resolve, reject);
    });

    try {
      request.end(exchange.body);
      return (await reply) ?? (await this.send(exchange));
    } catch (error) {
      request.destroy();
      throw error;
    } finally {
      cancelTimer?.();
      ignoreStops();
      ignoreSilence();
    }
  }

  closeIdle(): void {
    this.#pool.closeIdle();
  }

  endStreams(): void {
    this.left.set(new Fault("the client moved to another member", true, "here"));
    this.left = new Latch();
  }

  declareSilent(): void {
    const { silent } = this;
    this.silent = new Latch();
    this.silentAt = now();
    silent.set(new Fault("no response", false));
  }

  /** Stops keeping connections. Requests still work, so that a grant can be released late. */
  retire(): void {
    this.#pool.maxFreeSockets = 0;
    this.closeIdle();
  }

  #connect(settings: Settings): net.Socket {
    const { port, tlsName } = this.endpoint;
    if (!tlsName) return net.connect(port, this.address);

    return tls.connect({
      host: this.address,
      port,
      // Node verifies this name or, without one, the address.
      servername: net.isIP(tlsName) ? undefined : tlsName,
      secureContext: settings.tls(),
      ALPNProtocols: ["http/1.1"],
      rejectUnauthorized: true,
    });
  }
}

function read(
  response: http.IncomingMessage,
  onLine: ((line: string) => void) | undefined,
  resolve: (reply: Reply) => void,
  reject: (error: unknown) => void,
): void {
  let body = "";
  const onData = (chunk: string): void => {
    body += chunk;
    try {
      if (body.length > BODY_MAX) throw new Fault("the response is too large", true);
      if (!onLine || !chunk.includes("\n")) return;

      const lines = body.split("\n");
      body = lines.pop() ?? "";
      for (const line of lines) if (line.trim()) onLine(line);
    } catch (error) {
      response.off("data", onData);
      reject(error);
    }
  };

  response.setEncoding("utf8").on("data", onData);
  response.on("end", () => resolve({ status: response.statusCode ?? 0, headers: response.headers, body }));
}

function faultOf(error: NodeJS.ErrnoException, socket: net.Socket | null, isSent: boolean): Fault {
  if (socket instanceof tls.TLSSocket) {
    // In TLS 1.3, a server rejects the client's certificate after the client has sent its request.
    const isRejected = /alert.*(certificate|unknown ca|decrypt error|access denied|handshake)/.test(
      error.message,
    );
    const isHandshake = !isSent && /^(ERR_SSL_|EPROTO)/.test(error.code ?? "");
    if (socket.authorizationError || isRejected || isHandshake) {
      const text = /SSL routines:[^:]*:([^:]+)/.exec(error.message)?.[1] ?? error.message;
      return new Fault(
        `TLS failed: ${text}; check the certificates, and that the port has TLS`,
        false,
        "untrusted",
      );
    }
  }

  const advice = error.message.startsWith("Parse Error")
    ? "; check that this is a client port, and whether it needs TLS"
    : "";
  return new Fault(error.message + advice, isSent);
}
