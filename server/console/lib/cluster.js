/** Calls the cluster's API: JSON over HTTP, at whichever member answers. */

import { recall, remember } from "./storage.js";

/** How long a member may take to answer a call, and to send a document, in milliseconds. */
const PATIENCE = 10_000;
const DOCUMENT_PATIENCE = 6_000;

/**
 * @typedef {object} Options
 * @property {string} [address] a member other than the one that is asked
 * @property {boolean} [isStrict] the member refuses fields that it does not know
 * @property {number} [silenceMax] milliseconds without a message after which a stream fails
 * @property {(headers: Headers) => void} [onStart] receives the headers of a stream
 */

/** A call that failed. */
export class Failure extends Error {
  /**
   * @param {string} message
   * @param {"away" | "login" | "denied" | "refused"} kind `away`: this member cannot answer, another one may; `denied`:
   * the user lacks a permission
   * @param {boolean} [mayHaveRun]
   */
  constructor(message, kind, mayHaveRun = kind === "away") {
    super(message);
    this.kind = kind;
    this.mayHaveRun = mayHaveRun;
  }
}

/** The members, of which one is asked until it does not answer. */
export class Cluster {
  /** Whether the asked member has no leader, so that only serializable reads can succeed. */
  isLeaderless = false;
  /** Whether the asked member waits at its start, and serves only the console's own documents. */
  isWaiting = false;
  /** Whether the page came from a member's own address, not through a proxy or a tunnel. */
  isDirect = false;
  /** The user that the member has identified by its login or certificate; empty if there is none. */
  user = "";
  /** @type {string} */
  #token = recall("token") ?? "";
  /** @type {string[] | undefined} the members at the page's start, to which its security policy allows requests */
  #allowed;
  #own;
  /** @type {string[]} */
  #addresses;

  /** @param {string} own the address that this page came from, with a proxy's path prefix */
  constructor(own) {
    this.#own = own;
    this.#addresses = [own];
  }

  get hasLogin() {
    return this.#token !== "";
  }

  /** Whether a member has joined that this page can call only after a reload, and its own member can serve that. */
  get needsReload() {
    return this.address === this.#own && this.others.some((address) => !this.#allowed?.includes(address));
  }

  /** The addresses at which other members serve the console. */
  get alternatives() {
    return this.#addresses.filter((address) => address !== this.#own).sort();
  }

  /** The address of the member that is asked. */
  get address() {
    return this.#addresses[0] ?? this.#own;
  }

  /** The addresses of the other members that this browser may ask. */
  get others() {
    return this.#addresses.slice(1);
  }

  /**
   * Learns the other members' addresses. Behind a proxy or a tunnel they are ignored, because they may lead to
   * other servers from here. Only those with this page's scheme count, as browsers refuse the others.
   *
   * @param {string[]} origins
   */
  know(origins) {
    this.#allowed ??= origins;
    this.isDirect ||= origins.includes(this.#own);
    if (!this.isDirect) return;

    const scheme = new URL(this.#own).protocol;
    const others = origins.filter((origin) => new URL(origin).protocol === scheme);
    this.#addresses = [...new Set([...this.#addresses.filter((known) => known === this.#own || others.includes(known)), ...others])];
  }

  /**
   * Asks the next member from now on, unless that has happened since the failure.
   *
   * @param {string} failed the address that did not answer
   */
  moveOn(failed) {
    if (this.address === failed) this.#addresses.push(...this.#addresses.splice(0, 1));
  }

  /** @param {string} address the member to ask from now on */
  moveTo(address) {
    this.#addresses = [...new Set([address, ...this.#addresses])];
  }

  /**
   * @param {string} name
   * @param {string} password
   * @param {AbortSignal} signal
   */
  async login(name, password, signal) {
    this.forgetLogin();
    this.#token = (await this.call("/v3/auth/authenticate", { name, password }, signal)).token;
    this.user = name;
    remember("token", this.#token);
  }

  /** Forgets the token at once, and returns when the cluster has revoked it. */
  async logout() {
    const revoked = this.call("/ui/logout");
    this.forgetLogin();
    await revoked;
  }

  forgetLogin() {
    this.#token = "";
    this.user = "";
    remember("token", undefined);
  }

  /**
   * Makes one call and returns its answer.
   *
   * @param {string} path
   * @param {object} [body]
   * @param {AbortSignal} [signal]
   * @param {Options} [options]
   * @returns {Promise<any>}
   */
  async call(path, body = {}, signal = undefined, options = {}) {
    const limit = AbortSignal.timeout(PATIENCE);
    return json(await this.#send(path, [body], signal ? AbortSignal.any([signal, limit]) : limit, options));
  }

  /**
   * Returns one of the console's own documents, such as `status`. They need no login.
   *
   * @param {string} name
   * @param {AbortSignal} signal
   * @param {string} [address] a member other than the one that is asked
   * @returns {Promise<any>} undefined if the member's version does not have it
   */
  async document(name, signal, address = this.address) {
    const limit = AbortSignal.any([signal, AbortSignal.timeout(DOCUMENT_PATIENCE)]);
    const response = await fetch(`${address}/ui/${name}`, { headers: this.#credentials(), signal: limit }).catch(rethrowAsAway);
    if (response.status === 404) return undefined;
    if (!response.ok) throw await failureOf(response);
    return json(response);
  }

  /**
   * Returns when the asked member applied each revision, in Unix milliseconds; 0 where that is unknown.
   *
   * @param {(string | number)[]} revisions at most 800
   * @param {AbortSignal} signal
   * @returns {Promise<number[]>}
   */
  async times(revisions, signal) {
    return this.call("/ui/times", revisions.map(Number), signal).catch(() => revisions.map(() => 0));
  }

  /**
   * Makes a call that answers with a stream, and returns each message as it arrives. A stream that was cut off fails.
   *
   * @param {string} path
   * @param {object[]} bodies the request's messages
   * @param {AbortSignal} signal ends the stream
   * @param {Options} [options]
   * @returns {AsyncGenerator<any, void, void>}
   */
  async *stream(path, bodies, signal, options = {}) {
    const end = new AbortController();
    const startTimer = () => options.silenceMax && setTimeout(() => end.abort(new Error("silent")), options.silenceMax);
    let timer = startTimer();
    try {
      const response = await this.#send(path, bodies, AbortSignal.any([signal, end.signal]), options);
      options.onStart?.(response.headers);
      const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ""; reader; ) {
        const { done, value } = await reader.read().catch(rethrowAsAway);
        if (done) break;
        clearTimeout(timer);
        timer = startTimer();

        const lines = (rest + value).split("\n");
        rest = lines.pop() ?? "";
        for (const line of lines) {
          const { result, error } = JSON.parse(line);
          if (error) throw refusal(error);
          yield result;
        }
      }
    } finally {
      clearTimeout(timer);
      // A browser has only six connections to a member.
      end.abort();
    }
  }

  /** @returns {Record<string, string>} */
  #credentials() {
    // A proxy may use `Authorization` for a login of its own.
    return this.#token ? { [this.isDirect ? "authorization" : "grpc-metadata-token"]: this.#token } : {};
  }

  /**
   * @param {string} path
   * @param {object[]} bodies
   * @param {AbortSignal} signal
   * @param {Options} options
   * @returns {Promise<Response>}
   */
  async #send(path, bodies, signal, { address = this.address, isStrict }) {
    if (this.isWaiting) throw new Failure("the member does not serve clients yet", "refused");
    const headers = { "content-type": "application/json", prefer: `handling=${isStrict ? "strict" : "lenient"}`, ...this.#credentials() };
    const body = bodies.map((message) => JSON.stringify(message)).join("\n");
    const response = await fetch(`${address}${path}`, { method: "POST", headers, body, signal }).catch(rethrowAsAway);
    if (!response.ok) throw await failureOf(response);
    return response;
  }
}

/**
 * @param {Response} response
 * @returns {Promise<any>}
 */
function json(response) {
  return response.json().catch(() => {
    throw new Failure("the response is incomplete or not JSON", "away");
  });
}

/**
 * Reads the failure from a response of a member or of a proxy.
 *
 * @param {Response} response
 * @returns {Promise<Failure>}
 */
async function failureOf(response) {
  const text = (await response.text().catch(rethrowAsAway)).trim();
  try {
    const told = JSON.parse(text);
    return refusal(typeof told.error === "object" ? told.error : { ...Object.fromEntries(response.headers), ...told });
  } catch {
    // Proxies answer with whole pages.
    const message = text && !text.startsWith("<") ? text : `HTTP status ${response.status}`;
    return new Failure(message, response.status >= 500 ? "away" : "refused");
  }
}

/**
 * Throws the failure for an error of the network, or the error itself if the caller has ended the call.
 *
 * @param {unknown} error
 * @returns {never}
 */
function rethrowAsAway(error) {
  if (error instanceof DOMException && error.name === "AbortError") throw error;
  throw new Failure("no response", "away");
}

/** The gRPC code. */
const PERMISSION_DENIED = 7;

/**
 * Classifies an error by the server's retry hints.
 *
 * @param {any} error
 * @returns {Failure}
 */
function refusal({ code, message = "the request failed without an error message", "tenure-retry": retry, "tenure-executed": executed }) {
  const kind = retry === "login" ? "login" : code === PERMISSION_DENIED ? "denied" : retry === "never" || retry === "here" ? "refused" : "away";
  const text = message.replace(/^(etcdserver|tenure): /u, "").replace(/^unknown fields: /u, "the member runs an older version, which does not know ");
  return new Failure(text, kind, executed !== "no");
}
