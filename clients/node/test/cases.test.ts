// Replays clients/conformance/cases.json.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";

import {
  BusyError,
  type Held,
  OutcomeUnknownError,
  type Registration,
  StaleError,
  type Tenure,
} from "../src/index.js";
import { connect, ENDPOINTS, fault, unique, until, vectors } from "./fixture.js";

type Texts = "do" | "client" | "expect" | "value" | "because";
type Step = Record<Texts, string> &
  Partial<Record<"lock" | "election" | "service" | "guard" | "check", string>> &
  Partial<Record<"permits" | "of" | "wait" | "within" | "count", number>> & {
    shared?: boolean;
    locks?: string[];
    rank?: number | "declines" | "fails" | "hangs";
    words: string[];
  };

class Actor {
  held: Held | undefined;
  #registration: Registration | undefined;
  #check: string | undefined;
  #rank: Step["rank"];
  readonly #rankChanges = new EventEmitter();

  constructor(
    readonly db: Tenure,
    readonly prefix: string,
    readonly tokens: Map<string, bigint>,
  ) {}

  /** Returns the outcome of a step that has one. */
  async perform(step: Step, guard: string | undefined): Promise<string | void> {
    const name = this.prefix + (step.lock ?? step.election ?? step.service ?? "key");
    switch (step.do) {
      case "acquire":
        return this.#acquire(name, step);
      case "begin to wait":
        void this.#acquire(name, step);
        return fault("queued", name, "1");
      case "lead":
        return this.#lead(name, step);
      case "begin to stand":
        void this.#lead(name, step);
        return fault("stands", name);
      case "set rank":
        this.#rank = step.rank;
        return void this.#rankChanges.emit("change");
      case "granted":
      case "elected":
        return until(() => this.held?.remainingMs, step.within);
      case "write":
        return this.#write(name, guard);
      case "check":
        return this.held!.remainingMs ? "held" : "lost";
      case "lost":
        await until(() => this.held!.signal.aborted, step.within);
        return assert.match(String(this.held!.signal.reason), new RegExp(step.because));
      case "release":
      case "resign":
        await this.held!.release();
        return;
      case "leader":
        return (await this.db.election(name).leader())?.value ?? "";
      case "register": {
        this.#check = step.check;
        const check = step.check ? { check: () => this.#check === "passes", checkEveryMs: 50 } : {};
        this.#registration = await this.db.register(name, { port: 80, ttlMs: 6000, ...check });
        return;
      }
      case "set check":
        return void (this.#check = step.check);
      case "deregister":
        return this.#registration!.deregister();
      case "found":
        return until(async () => (await this.db.resolve(name)).all.length === step.count, step.within);
      case "fault":
        return fault(...step.words.map((word) => word.replace("$", this.prefix)));
      default:
        assert.fail(`unknown step '${step.do}'`);
    }
  }

  async #acquire(name: string, { shared, permits, of, wait }: Step): Promise<string> {
    try {
      this.held = await this.db.locks.acquire(name, {
        mode: shared ? "shared" : undefined,
        permits,
        of,
        waitMs: wait && wait * 1000,
      });
    } catch (error) {
      if (error instanceof BusyError) return "busy";
      throw error;
    }

    assert.ok(shared || permits || this.held.token > (this.tokens.get(name) ?? 0n));
    this.tokens.set(name, this.held.token);
    return "held";
  }

  async #lead(name: string, step: Step): Promise<string> {
    this.#rank = step.rank;
    const rank = step.rank === undefined ? undefined : () => this.#readRank();
    this.held = await this.db.election(name).lead(step.value, { rank });
    return "leading";
  }

  async #readRank(): Promise<number | null> {
    if (this.#rank === "hangs") await once(this.#rankChanges, "change");
    if (this.#rank === "fails") throw new Error("no database");
    return typeof this.#rank === "number" ? this.#rank : null;
  }

  async #write(key: string, guard: string | undefined): Promise<string> {
    try {
      await (guard ? this.db.kv.guarded(guard) : this.held!.kv).put(key, "value");
      return "written";
    } catch (error) {
      if (error instanceof StaleError) return "stale";
      if (error instanceof OutcomeUnknownError) return this.#write(key, guard);
      throw error;
    }
  }
}

for (const { name, ttl = 15, steps } of vectors<{ name: string; ttl?: number; steps: Step[] }[]>("cases")) {
  test(name, { skip: steps.some((step) => step.locks) && "one lock per call" }, async (t) => {
    const prefix = unique();
    const tokens = new Map<string, bigint>();
    const actors: Record<string, Actor> = {};

    for (const step of steps) {
      const actor = (actors[step.client] ??= new Actor(
        connect(t, ENDPOINTS, { ttlMs: ttl * 1000 }),
        prefix,
        tokens,
      ));
      const outcome = await actor.perform(step, step.guard && actors[step.guard]!.held!.guard);
      assert.equal(outcome, step.expect, JSON.stringify(step));
    }
  });
}
