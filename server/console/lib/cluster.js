/** Calls the cluster's API: JSON over HTTP, at whichever member answers. */

/** How long a member may take to answer, in milliseconds. */
const PATIENCE = 10_000;

/** A call that failed. */
export class Failure extends Error {
  /**
   * @param {string} message
   * @param {"away" | "login" | "denied" | "refused"} kind `away`: this member cannot answer, another one may; `denied`:
   * the user lacks a permission
   */
  constructor(message, kind) {
    super(message);
    this.kind = kind;
  }
}

/** The members, of which one is asked until it does not answer. */
export class Cluster {
  /** The user's name; empty without a login. */
  user = "";
  #token = "";
  #own;
  /** @type {string[]} */
  #addresses;

  /** @param {string} own the address that this page came from */
  constructor(own) {
    this.#own = own;
    this.#addresses = [own];
  }

  /** The address of the member that is asked. */
  get address() {
    return this.#addresses[0] ?? this.#own;
  }

  /**
   * Learns the other members' addresses. Only those with this page's scheme count, as browsers refuse the others.
   *
   * @param {string[]} addresses
   */
  know(addresses) {
    const scheme = new URL(this.#own).protocol;
    const others = addresses.filter((address) => new URL(address).protocol === scheme);
    this.#addresses = [...new Set([...this.#addresses, ...others.map((address) => new URL(address).origin)])];
  }

  /** Asks the next member from now on. */
  moveOn() {
    this.#addresses.push(...this.#addresses.splice(0, 1));
  }

  /**
   * @param {string} name
   * @param {string} password
   */
  async login(name, password) {
    this.#token = "";
    const { token } = await this.call("/v3/auth/authenticate", { name, password });
    this.#token = token;
    this.user = name;
  }

  /**
   * Makes one call and returns its answer.
   *
   * @param {string} path
   * @param {object} [body]
   * @param {AbortSignal} [signal]
   * @param {string} [address] a member other than the one that is asked
   * @returns {Promise<any>}
   */
  async call(path, body = {}, signal = undefined, address = this.address) {
    const limit = AbortSignal.timeout(PATIENCE);
    const response = await this.#send(`${address}${path}`, [body], signal ? AbortSignal.any([signal, limit]) : limit);
    return response.json().catch(() => {
      throw new Failure("the response was truncated", "away");
    });
  }

  /**
   * Makes a call that answers with a stream, and returns each message as it arrives. A stream that was cut off fails.
   *
   * @param {string} path
   * @param {object[]} bodies the request's messages
   * @param {AbortSignal} signal ends the stream
   * @returns {AsyncGenerator<any, void, void>}
   */
  async *stream(path, bodies, signal) {
    const response = await this.#send(`${this.address}${path}`, bodies, signal);
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    while (reader) {
      const { done, value } = await reader.read().catch((error) => {
        throw away(error);
      });
      if (done) break;
      const lines = (rest + value).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) {
        const { result, error } = JSON.parse(line);
        if (error) throw refusal(error);
        yield result;
      }
    }
  }

  /**
   * Returns one of the pages that are not calls, such as `/metrics`.
   *
   * @param {string} path
   * @param {AbortSignal} [signal]
   * @returns {Promise<Response>}
   */
  async page(path, signal = AbortSignal.timeout(PATIENCE)) {
    try {
      return await fetch(`${this.address}${path}`, { signal });
    } catch (error) {
      throw away(error);
    }
  }

  /**
   * @param {string} address
   * @param {object[]} bodies
   * @param {AbortSignal} signal
   * @returns {Promise<Response>}
   */
  async #send(address, bodies, signal) {
    /** @type {Record<string, string>} */
    const headers = { "content-type": "application/json" };
    if (this.#token) headers["authorization"] = this.#token;
    const body = bodies.map((message) => JSON.stringify(message)).join("\n");
    /** @type {Response} */
    let response;
    try {
      response = await fetch(address, { method: "POST", headers, body, signal });
    } catch (error) {
      throw away(error);
    }
    if (response.ok) return response;
    const text = await response.text();
    let told;
    try {
      told = JSON.parse(text);
    } catch {
      throw new Failure(text.trim() || `HTTP status ${response.status}`, response.status >= 500 ? "away" : "refused");
    }
    throw refusal(typeof told.error === "object" ? told.error : told);
  }
}

/**
 * @param {unknown} error
 * @returns {unknown} a failure, or the error itself if the caller has ended the call
 */
function away(error) {
  if (error instanceof DOMException && error.name === "AbortError") return error;
  return new Failure("no response", "away");
}

/** Codes of gRPC. */
const INVALID_ARGUMENT = 3;
const PERMISSION_DENIED = 7;
const UNAVAILABLE = 14;
const UNAUTHENTICATED = 16;

/**
 * @param {{code?: number, grpc_code?: number, message?: string}} error
 * @returns {Failure}
 */
function refusal({ code, grpc_code, message = "the request failed without an error message" }) {
  const number = grpc_code ?? code;
  if (number === UNAVAILABLE) return new Failure(message, "away");
  if (number === PERMISSION_DENIED) return new Failure(message, "denied");
  const lacksLogin = number === INVALID_ARGUMENT && message.endsWith("user name is empty");
  return new Failure(message, number === UNAUTHENTICATED || lacksLogin ? "login" : "refused");
}
