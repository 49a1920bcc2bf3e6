import { keepAlive } from "../clock.js";
import type { Cluster } from "../connection/cluster.js";
import { type Message, revisionOf } from "../connection/response.js";
import type { Timeline } from "../connection/timeline.js";
import { StaleError } from "../errors.js";
import { type Stops, stopsOf } from "../latch.js";
import * as validate from "../validate.js";
import { type Compare, parseGuard } from "./guard.js";

const PAGE_SIZE = 128;

export interface KeyValue {
  readonly key: string;
  /** The value, decoded as UTF-8. */
  readonly value: string;
  readonly bytes: Uint8Array;
  /** The revision of the last change, for `replace`. */
  readonly modRevision: bigint;
}

export interface AbortOptions {
  /** Rejects the call with the signal's reason. An aborted write may still take effect. */
  signal?: AbortSignal;
}

interface Pair {
  key: string;
  value?: string;
  mod_revision: string;
}

interface Range extends Message {
  kvs?: Pair[];
  more?: boolean;
}

interface Txn extends Message {
  succeeded?: boolean;
  responses?: { response_txn?: Txn; response_delete_range?: { deleted?: string } }[];
}

/**
 * Keys and values. With a guard, writes fail with `StaleError` once the grant has ended. A write that
 * may have been executed is not repeated, but fails with `OutcomeUnknownError`.
 */
export class Keys {
  readonly #cluster: Cluster;
  readonly #guards: Compare[];
  readonly #timeline: Timeline | undefined;

  /** @internal */
  constructor(cluster: Cluster, guards: Compare[] = [], timeline?: Timeline) {
    this.#cluster = cluster;
    this.#guards = guards;
    this.#timeline = timeline;
  }

  /** Returns keys whose writes also need `guard`: that of a grant, or the text in `TENURE_GUARD`. */
  guarded(guard: string): Keys {
    return new Keys(this.#cluster, [...this.#guards, ...parseGuard(guard)], this.#timeline);
  }

  async get(key: string, options: AbortOptions = {}): Promise<KeyValue | undefined> {
    return (await this.#range({ key: encodeKey(key) }, options)).kvs?.map(decodePair)[0];
  }

  /** Returns all keys with a prefix at one revision, in order. */
  async list(prefix: string, options: AbortOptions = {}): Promise<KeyValue[]> {
    const start = Buffer.from(validate.text("prefix", prefix, 0, Infinity));
    // UTF-8 has no byte 255, so the last byte cannot overflow. A single 0 means no bound.
    const end = start.map((byte, index) => (index === start.length - 1 ? byte + 1 : byte));
    const request = { key: encode(prefix || "\0"), range_end: encode(prefix ? end : "\0"), limit: PAGE_SIZE };

    let page = await this.#range(request, options);
    const pairs = page.kvs ?? [];
    const revision = String(revisionOf(page));
    const timeline = this.#cluster.timeline;
    while (page.more) {
      const key = encode(Buffer.concat([Buffer.from(pairs.at(-1)!.key, "base64"), Buffer.of(0)]));
      page = await this.#range({ ...request, key, revision }, options, timeline);
      pairs.push(...(page.kvs ?? []));
    }
    return pairs.map(decodePair);
  }

  /** Writes a key, and returns the new revision. */
  async put(key: string, value: string | Uint8Array, options: AbortOptions = {}): Promise<bigint> {
    return revisionOf(await this.#write(putOf(key, value), options));
  }

  /** Writes a key only if its `modRevision` is this one; `0n` means absent. Returns whether it did. */
  async replace(
    key: string,
    modRevision: bigint,
    value: string | Uint8Array,
    options: AbortOptions = {},
  ): Promise<boolean> {
    if (typeof modRevision !== "bigint" || modRevision < 0n) {
      throw new TypeError("modRevision must be a bigint of at least 0n");
    }

    const compare = [{ key: encodeKey(key), target: "MOD", mod_revision: String(modRevision) }];
    const done = await this.#write({ request_txn: { compare, success: [putOf(key, value)] } }, options);
    return done.responses?.[0]?.response_txn?.succeeded ?? false;
  }

  /** Deletes a key, and returns whether it existed. */
  async delete(key: string, options: AbortOptions = {}): Promise<boolean> {
    const done = await this.#write({ request_delete_range: { key: encodeKey(key) } }, options);
    return Number(done.responses?.[0]?.response_delete_range?.deleted) > 0;
  }

  #range(request: object, options: AbortOptions, timeline?: Timeline): Promise<Range> {
    return keepAlive(
      this.#cluster.call<Range>("/v3/kv/range", request, { stops: stopsIn(options), timeline }),
    );
  }

  async #write(operation: object, options: AbortOptions): Promise<Txn> {
    const timeline = this.#timeline ?? this.#cluster.timeline;
    if (timeline.ended.isSet) throw new StaleError("the guard does not hold: the cluster ID has changed");

    const request = { compare: this.#guards, success: [operation] };
    const call = { stops: stopsIn(options), timeline, atMostOnce: true };
    const done = await keepAlive(this.#cluster.call<Txn>("/v3/kv/txn", request, call));
    if (!done.succeeded) {
      throw new StaleError("the guard does not hold: the grant has ended; acquire again before writing");
    }
    return done;
  }
}

/** @internal */
export function stopsIn(options: AbortOptions): Stops {
  validate.options(options, ["signal"]);
  return stopsOf(options.signal);
}

function putOf(key: string, value: string | Uint8Array): object {
  if (!ArrayBuffer.isView(value)) validate.text("value", value, 0, Infinity);
  return { request_put: { key: encodeKey(key), value: encode(value) } };
}

function encodeKey(key: string): string {
  return encode(validate.text("key", key, 1, Infinity));
}

function encode(data: string | Uint8Array): string {
  const bytes =
    typeof data === "string" ? Buffer.from(data) : Buffer.from(data.buffer, data.byteOffset, data.byteLength);
  return bytes.toString("base64");
}

function decodePair(pair: Pair): KeyValue {
  const bytes = Buffer.from(pair.value ?? "", "base64");
  const key = Buffer.from(pair.key, "base64").toString();
  return { key, value: bytes.toString(), bytes, modRevision: BigInt(pair.mod_revision) };
}
