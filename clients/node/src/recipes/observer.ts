// Follows who leads an election.

import { inBackground } from "../background.js";
import { keepAlive } from "../clock.js";
import type { Cluster } from "../connection/cluster.js";
import { ClusterChangedError } from "../errors.js";
import { Latch, type Stops, throwIfStopped, waitAny } from "../latch.js";

/** The stream has a heartbeat every 10 s. */
const SILENCE_MS = 13_000;

export interface Leader {
  readonly id: string;
  readonly value: string;
  readonly token: bigint;
  /** The number of the term: 1 for the election's first one. */
  readonly epoch: bigint;
}

/** @internal */
export interface StoredTerm {
  epoch: string;
  token: string;
  value?: string;
  leader: { id: string };
}

interface Event {
  started?: StoredTerm;
  proclaimed?: { value?: string };
  vacant?: object;
}

/** @internal */
export function leaderOf({ leader, value = "", token, epoch }: StoredTerm): Leader {
  return { id: leader.id, value, token: BigInt(token), epoch: BigInt(epoch) };
}

/** @internal Yields the current leader or vacancy, and then the latest one whenever that has changed. */
export async function* observe(
  cluster: Cluster,
  name: string,
  callerStops: Stops,
): AsyncGenerator<Leader | undefined, void> {
  const ended = new Latch();
  const stops = [...callerStops, cluster.closed, ended];
  let changed = new Latch();
  let latest: Leader | undefined;

  // Every opening starts with the current state, which is also correct after a restore.
  const onMessage = ({ started, proclaimed, vacant }: Event): void => {
    if (!started && !proclaimed && !vacant) return;
    latest = started
      ? leaderOf(started)
      : proclaimed && latest && { ...latest, value: proclaimed.value ?? "" };
    changed.set();
  };
  const onBreak = (error: unknown): void => {
    const mayFollow = error instanceof ClusterChangedError && !cluster.timeline.stranded;
    if (error && !mayFollow) ended.set(error);
  };
  const stream = { silenceMs: SILENCE_MS, stops, onMessage, onBreak };
  void inBackground(() => cluster.follow<Event>("/v1/elections/observe", { name }, stream));

  try {
    for (let told: string | undefined; ;) {
      await keepAlive(waitAny([changed, ...stops]));
      throwIfStopped(stops);
      changed = new Latch();

      const state = latest ? `${latest.token} ${latest.value}` : "";
      if (state === told) continue;
      told = state;
      yield latest;
    }
  } finally {
    ended.set();
  }
}
