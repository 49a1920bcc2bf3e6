// A client's options, completed from the environment variables of the command line.

import { X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { createSecureContext, type SecureContext } from "node:tls";

import { describe } from "../text.js";
import * as validate from "../validate.js";
import { type Endpoint, parseEndpoints } from "./endpoint.js";

export interface TenureOptions {
  /** Time after which a silent process loses its grants, rounded up to seconds. Default: 15 s. */
  ttlMs?: number;
  /** Time for a call with all its attempts. Default: 10 s. */
  timeoutMs?: number;
  /** Stay with the first endpoint that responds, instead of moving to a faster member. Default: false. */
  orderedEndpoints?: boolean;
  /** Path of the trusted CAs' PEM file. Enables TLS. Default: `TENURE_CACERT`, or else Node's CAs. */
  caFile?: string;
  /** Path of the client's certificate. Enables TLS. Default: `TENURE_CERT`. */
  certFile?: string;
  /** Path of its private key. Default: `TENURE_KEY`, or else `certFile`. */
  keyFile?: string;
  /** `NAME` or, without `password`, `NAME:PASSWORD`. Default: `TENURE_USER`. */
  user?: string;
  /** Default: `TENURE_PASSWORD`. */
  password?: string;
  /** Receives failures in the background. Default: `console.warn`. */
  onWarning?: (message: string) => void;
}

/** @internal */
export class Settings {
  readonly endpoints: Endpoint[];
  readonly ttlSeconds: number;
  readonly timeoutMs: number;
  readonly orderedEndpoints: boolean;
  readonly credentials: { name: string; password: string } | undefined;
  readonly #onWarning: (message: string) => void;
  readonly #tlsFiles: (string | undefined)[];
  #tls: { content: string; context: SecureContext } | undefined;

  constructor(endpoints: string | readonly string[] | undefined, options: TenureOptions) {
    validate.options(options, [
      "ttlMs",
      "timeoutMs",
      "orderedEndpoints",
      "caFile",
      "certFile",
      "keyFile",
      "user",
      "password",
      "onWarning",
    ]);
    this.ttlSeconds = validate.ttl(options.ttlMs) ?? 15;
    this.timeoutMs = validate.number("timeoutMs", options.timeoutMs ?? 10_000, 1);
    this.orderedEndpoints = validate.flag("orderedEndpoints", options.orderedEndpoints);
    this.#onWarning = validate.callback(
      "onWarning",
      options.onWarning ?? ((text) => console.warn(`tenure: ${text}`)),
    );
    this.credentials = credentialsOf(options);

    const ca = pathOf("caFile", options.caFile ?? process.env.TENURE_CACERT);
    const cert = pathOf("certFile", options.certFile ?? process.env.TENURE_CERT);
    const key = pathOf("keyFile", options.keyFile ?? process.env.TENURE_KEY);
    if (key && !cert) throw new TypeError("keyFile needs certFile");
    this.#tlsFiles = [ca, cert, key ?? cert];

    const given = endpoints ?? (process.env.TENURE_ENDPOINTS || "127.0.0.1");
    const list = [given].flat().map((one) => validate.text("endpoints", one, 0, Infinity));
    this.endpoints = parseEndpoints(list.join(), Boolean(ca ?? cert));
    if (ca ?? cert) this.tls();
  }

  warn(what: string, error: unknown): void {
    // The application's function must not run, or throw, in the middle of a change of state.
    queueMicrotask(() => this.#onWarning(`${what}: ${describe(error)}`));
  }

  /** Returns the current certificates. Reads synchronously, as the thread pool may be busy. */
  tls(): SecureContext {
    try {
      const [ca, cert, key] = this.#tlsFiles.map((path) => path && readPem(path));
      const content = [ca, cert, key].join();
      if (this.#tls?.content !== content) {
        // Node would ignore a CA that it cannot parse.
        if (ca) new X509Certificate(ca);
        // The flag lets `caFile` be an intermediate CA, but makes Node drop NODE_EXTRA_CA_CERTS.
        const options = { ca, cert, key, allowPartialTrustChain: Boolean(ca) };
        this.#tls = { content, context: createSecureContext(options) };
      }
    } catch (error) {
      if (!this.#tls) throw new TypeError(`cannot load the TLS files: ${describe(error)}`, { cause: error });
      // During a rotation, certificate and key may not match for a moment.
      this.warn("cannot reload the TLS files, using the previous ones", error);
    }
    return this.#tls.context;
  }
}

function credentialsOf(options: TenureOptions): { name: string; password: string } | undefined {
  const user = validate.text("user", options.user ?? process.env.TENURE_USER ?? "", 0, Infinity);
  if (!user && options.password) throw new TypeError("password needs user");
  if (!user) return undefined;

  const colon = options.password === undefined ? user.indexOf(":") : -1;
  if (colon >= 0) return { name: user.slice(0, colon), password: user.slice(colon + 1) };
  const password = options.password ?? process.env.TENURE_PASSWORD ?? "";
  return { name: user, password: validate.text("password", password, 0, Infinity) };
}

function pathOf(name: string, path = ""): string | undefined {
  if (validate.text(name, path, 0, Infinity).includes("-----BEGIN")) {
    throw new TypeError(`${name} must be the path of a file, not its content`);
  }
  return path ? resolve(path) : undefined;
}

function readPem(path: string): string {
  const content = readFileSync(path, "utf8");
  if (!content.includes("-----BEGIN")) throw new Error(`${path} is not a PEM file`);
  // Files that were joined can have a byte-order mark or lack a newline between their sections.
  return content.replaceAll("\ufeff", "").replaceAll("----------BEGIN", "-----\n-----BEGIN");
}
