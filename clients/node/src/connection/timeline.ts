// Ties a client to one cluster ID. Sessions, guards and logins belong to the ID that they began with.

import { ClusterChangedError } from "../errors.js";
import { Latch } from "../latch.js";
import type { Member } from "./member.js";
import { type Decoded, Fault } from "./response.js";

/** A client's state for one cluster ID. */
export class Timeline {
  /** 0 until the first response. */
  clusterId = 0n;
  revision = 0n;
  /** The other endpoints have been asked for their cluster. */
  isCompared = false;
  /** The headers that prove the login. */
  login: Record<string, string> | undefined;
  readonly pendingLogins = new Map<Member, Promise<Record<string, string>>>();
  readonly ended = new Latch();

  /** Returns the headers that make another cluster refuse a request. */
  headers(): Record<string, string> {
    return this.clusterId ? { "grpc-metadata-tenure-cluster-id": this.clusterId.toString(16) } : {};
  }
}

export class Pin {
  timeline = new Timeline();
  readonly #left = new Set<bigint>();

  /** Records a response. Follows another cluster, unless it is behind or was left before. */
  observe({ clusterId, revision, result }: Decoded): void {
    const known = this.timeline;
    if (!clusterId) return;

    known.clusterId ||= clusterId;
    if (clusterId === known.clusterId) {
      if (revision > known.revision) known.revision = revision;
      return;
    }

    const change = `from ${known.clusterId.toString(16)} to ${clusterId.toString(16)}`;
    if (this.#left.has(clusterId) || revision < known.revision) {
      const text = `the cluster ID would change ${change}, which has older data; restart the application if this is intended`;
      throw new Fault(text, !(result instanceof Error), "foreign");
    }

    this.#left.add(known.clusterId);
    this.timeline = Object.assign(new Timeline(), { clusterId, revision });
    known.ended.set(new ClusterChangedError(`the cluster ID has changed ${change}`));
  }
}
