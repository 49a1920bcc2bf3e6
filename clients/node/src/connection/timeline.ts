// Ties a client to one cluster ID. Sessions, guards and logins belong to the ID that they began with.

import { now } from "../clock.js";
import { ClusterChangedError } from "../errors.js";
import { Latch } from "../latch.js";
import type { Member } from "./member.js";
import { type Decoded, Fault, WrongCluster } from "./response.js";

/** Stands in for the TTL of former holders, if this client has opened no session. */
const TTL_DEFAULT_MS = 15_000;

/** A client's state for one cluster ID. */
export class Timeline {
  /** 0 until the first response. */
  clusterId = 0n;
  responses = 0;
  /** The longest TTL of a session, or 0. */
  ttlMs = 0;
  /** The clusters that this one or an earlier one has replaced, and those that have served beside them. */
  replaced = new Set<bigint>();
  bystanders = new Set<bigint>();
  /** The other clusters that have executed a request since this one's last response. */
  readonly ignorers = new Map<Member, WrongCluster>();
  /** Ends loops, once no endpoint has been of use for a minute. */
  stranded: ClusterChangedError | undefined;
  /** Until this time, instances may not have followed from an unrelated cluster yet. */
  refilledAt = -Infinity;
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

  /** The time within which the holders of this cluster stop without it. */
  get stopMs(): number {
    return this.ttlMs || TTL_DEFAULT_MS;
  }

  /** Returns why the client must never move to another cluster, as a relative clause. */
  objectionTo(clusterId: bigint, isSuccessor = false): string | undefined {
    if (this.replaced.has(clusterId)) return "which was replaced";
    return this.bystanders.has(clusterId) && !isSuccessor ? "which has served beside it" : undefined;
  }

  /** Records a response. Throws if it is from another cluster. */
  observe({ clusterId }: Decoded): void {
    if (!clusterId || this.ended.isSet) return;

    this.clusterId ||= clusterId;
    if (clusterId !== this.clusterId) {
      throw new WrongCluster("another cluster has responded", clusterId, false, true);
    }
    if (this.ignorers.size > 0) this.ignorers.clear();
    this.responses++;
    this.stranded = undefined;
  }

  /** Returns the fault of an attempt at another cluster. */
  rejection(clusterId: bigint, mayBeDone: boolean): Fault {
    const objection = this.objectionTo(clusterId);
    const sequel = objection
      ? `${objection}; check the endpoints`
      : "which this client follows once all its endpoints have led there for one TTL";
    const ids = `expected cluster ${this.clusterId.toString(16)}, but found cluster ${clusterId.toString(16)}`;
    return new Fault(`${ids}, ${sequel}`, mayBeDone, "foreign");
  }

  /** Returns the headers that make another cluster refuse a request. */
  headers(): Record<string, string> {
    return this.clusterId ? { "grpc-metadata-tenure-cluster-id": this.clusterId.toString(16) } : {};
  }
}

export class Pin {
  timeline = new Timeline();

  /** Moves from `timeline` to another cluster, unless the client must not. Returns whether it has moved. */
  follow(timeline: Timeline, clusterId: bigint, isSuccessor: boolean): boolean {
    if (timeline.ended.isSet || timeline.objectionTo(clusterId, isSuccessor)) return false;

    const { replaced, bystanders } = timeline;
    if (isSuccessor) replaced.add(timeline.clusterId);
    const refilledAt = isSuccessor ? -Infinity : now() + timeline.stopMs;
    this.timeline = Object.assign(new Timeline(), { clusterId, replaced, bystanders, refilledAt });

    const change = `from ${timeline.clusterId.toString(16)} to ${clusterId.toString(16)}`;
    timeline.ended.set(new ClusterChangedError(`the cluster ID has changed ${change}`));
    return true;
  }
}
