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
  /** The earliest time at which the other addresses are probed for another cluster. */
  nextRound = -Infinity;
  /** The running search for a ready member of this cluster. */
  ready: Promise<Member | undefined> | undefined;
  /** The warnings about skipped members that have been logged. */
  readonly warnings = new Set<string>();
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
  /** The clusters that have existed beside the pinned one without being recovered from it. */
  readonly unrelated = new Set<bigint>();
  readonly #left = new Set<bigint>();

  /** Records a response, and follows another cluster unless there is an objection. */
  observe({ clusterId, revision, result }: Decoded): void {
    const known = this.timeline;
    if (!clusterId) return;

    known.clusterId ||= clusterId;
    if (clusterId === known.clusterId) {
      if (revision > known.revision) known.revision = revision;
      return;
    }

    const objection = this.objectionTo(clusterId, revision);
    if (objection) throw this.rejection(clusterId, objection, !(result instanceof Error));

    this.#left.add(known.clusterId);
    this.timeline = Object.assign(new Timeline(), { clusterId, revision });
    known.ended.set(new ClusterChangedError(`the cluster ID has changed ${change(known, clusterId)}`));
  }

  /** Returns what is already known against following another cluster. */
  objectionTo(clusterId: bigint, revision: bigint): string | undefined {
    if (this.#left.has(clusterId) || revision < this.timeline.revision) return "which has older data";
    return this.unrelated.has(clusterId) ? "which is unrelated" : undefined;
  }

  rejection(clusterId: bigint, objection: string, mayBeDone: boolean): Fault {
    const text = `the cluster ID would change ${change(this.timeline, clusterId)}, ${objection}`;
    const advice =
      "restart the application if this is intended, or else check the endpoints or restore the data";
    return new Fault(`${text}; ${advice}`, mayBeDone, "foreign");
  }
}

function change(from: Timeline, to: bigint): string {
  return `from ${from.clusterId.toString(16)} to ${to.toString(16)}`;
}
