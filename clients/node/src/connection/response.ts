// Decodes responses, and decides what follows an error; see clients/conformance/retries.json.

import { RefusedError, StaleError, UNAUTHENTICATED } from "../errors.js";

/** Messages carry 64-bit numbers as strings, and omit fields that have their default value. */
export interface Message {
  header?: { cluster_id?: string; revision?: string; raft_term?: string };
}

/** An HTTP response, or one line of a stream. */
export interface Reply {
  status: number;
  headers: Record<string, unknown>;
  body: string;
}

interface Status extends Record<string, unknown> {
  code?: number;
  grpc_code?: number;
  message?: string;
  details?: { reason?: string; metadata?: { cluster_id?: string; successor?: string } }[];
}

type Retry = "here" | "elsewhere" | "login" | "never";
type Hint = [retry: Retry, mayBeDone: boolean];

/** One attempt has failed, and another may succeed. */
export class Fault extends Error {
  constructor(
    message: string,
    readonly mayBeDone: boolean,
    /** A retry hint, a failed TLS handshake, or a member of another cluster. */
    readonly kind: Exclude<Retry, "never"> | "untrusted" | "foreign" = "elsewhere",
  ) {
    super(message);
  }
}

/** A member of another cluster has refused a request for the pinned one or, as etcd does, executed it. */
export class WrongCluster extends Fault {
  constructor(
    message: string,
    readonly clusterId: bigint,
    /** That cluster replaces the pinned one. */
    readonly isSuccessor: boolean,
    mayBeDone = false,
  ) {
    super(message, mayBeDone);
  }
}

/** CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, ABORTED, INTERNAL and UNAVAILABLE. */
const CODES_INTERRUPTED = [1, 2, 4, 10, 13, 14];
const REASONS_NOT_SERVED = ["NO_LEADER", "NO_QUORUM", "OVERLOADED", "NOT_SERVING"];

export interface Decoded {
  /** 0 unless the reply has a header that names its cluster. */
  clusterId: bigint;
  result: Message | Error;
  /** The error is a proxy's page, which means an outage if the client has reached its cluster before. */
  isPage?: boolean;
}

export function decode(reply: Reply): Decoded {
  try {
    const parsed = JSON.parse(reply.body) as Status & Message & { error?: Status | string; result?: Message };
    if (typeof parsed.error === "object") return decodeStatus(parsed.error, reply);
    if (reply.status !== 200) return decodeStatus(parsed, reply);
    // Every field is optional, so a proxy's JSON page would pass for an empty response.
    const evidence = parsed.result ?? parsed.header;
    if (!evidence || typeof evidence !== "object") return decodePage(reply);

    const result = parsed.result ?? parsed;
    return { clusterId: BigInt(result.header?.cluster_id ?? 0), result };
  } catch {
    // No member sends such a body.
    return decodePage(reply);
  }
}

export function revisionOf(message: Message): bigint {
  return BigInt(message.header?.revision ?? 0);
}

function decodeStatus(status: Status, reply: Reply): Decoded {
  const code = status.code ?? status.grpc_code ?? 0;
  if (!(code >= 1 && code <= UNAUTHENTICATED)) return decodePage(reply);

  const text = status.message ?? "";
  const { reason = "", metadata } = status.details?.[0] ?? {};
  if (reason === "CLUSTER_CHANGED") {
    const clusterId = BigInt(`0x${metadata?.cluster_id ?? 0}`);
    const isSuccessor = metadata?.successor !== undefined;
    return { clusterId: 0n, result: new WrongCluster(text, clusterId, isSuccessor) };
  }

  const hint = readHint(status) ?? readHint(reply.headers) ?? inferFromStatus(code, text, reason);
  return failure(
    hint,
    reason === "STALE_TOKEN" ? new StaleError(text) : new RefusedError(text, reason, code),
  );
}

function decodePage({ status, headers, body }: Reply): Decoded {
  const words = body
    .slice(0, 400)
    .replace(/(<[^>]*>|\s)+/g, " ")
    .trim();
  const hint = readHint(headers);
  const refusal = new RefusedError(`HTTP status ${status}: ${words}`);
  return { ...failure(hint ?? inferFromPage(status), refusal), isPage: !hint && status !== 413 };
}

function failure([retry, mayBeDone]: Hint, refusal: RefusedError): Decoded {
  const result = retry === "never" ? refusal : new Fault(refusal.message, mayBeDone, retry);
  return { clusterId: 0n, result };
}

function readHint(fields: Record<string, unknown>): Hint | undefined {
  const retry = (["here", "elsewhere", "login", "never"] as const).find(
    (one) => one === fields["tenure-retry"],
  );
  return retry && [retry, fields["tenure-executed"] !== "no"];
}

function inferFromStatus(code: number, text: string, reason: string): Hint {
  if (code === UNAUTHENTICATED || /user name is empty|revision of auth store is old/.test(text)) {
    return ["login", false];
  }
  const isNotServed = /^etcdserver: (no leader|too many requests|rpc not supported for learner)$/.test(text);
  if (isNotServed || REASONS_NOT_SERVED.includes(reason)) return ["elsewhere", false];
  return CODES_INTERRUPTED.includes(code) ? ["elsewhere", true] : ["never", false];
}

function inferFromPage(status: number): Hint {
  if (status === 401) return ["login", false];
  const isFinal = status >= 300 && status < 500 && status !== 408 && status !== 429;
  return isFinal ? ["never", false] : ["elsewhere", true];
}
