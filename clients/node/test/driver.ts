// Runs the jobs of the holder test; see clients/conformance/README.md. Uses only the public API.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import {
  DeclineError,
  type Held,
  type Registration,
  StaleError,
  Tenure,
  TenureError,
  type Term,
} from "../src/index.js";

const TICK_S = 0.1;

interface Open {
  op: "open";
  client: string;
  endpoints: string;
  ttl: number;
  timeout: number;
  offset: number;
  cacert?: string;
  user?: string;
  password?: string;
}

interface Start {
  op: "start";
  client: string;
  job: string;
  names: [string];
  mode: "exclusive" | "shared" | "permits" | "term";
  permits: number;
  delay: number;
  candidate: string;
  priority: number;
  linger: number;
  freeze: boolean;
  oblivious: boolean;
  deaf: boolean;
  bare: boolean;
  slot: number;
  write_after: number | null;
}

interface Stand {
  op: "stand";
  client: string;
  job: string;
  election: string;
  priority: number;
  fails_after: number;
  retry_failed: boolean;
  final_rank: number;
}

type Command =
  | Open
  | Start
  | Stand
  | { op: "close"; client: string }
  | { op: "leave"; client: string }
  | { op: "resolve"; client: string; service: string }
  | { op: "observe"; client: string; election: string }
  | { op: "shutdown"; client: string; grace: number }
  | { op: "register"; client: string; service: string }
  | { op: "finish" | "cancel" | "nest"; job: string };

let clockOffset = 0;
let hasFrozen = false;

function now(): number {
  return Number(process.hrtime.bigint()) / 1e9 + clockOffset;
}

function emit(job: string, kind: string, { token = 0n, until = 0, text = "" } = {}): void {
  // JSON.stringify cannot write a 64-bit number.
  const event = JSON.stringify({ time: now(), job, kind, until, text });
  process.stdout.write(`{"token":${token},${event.slice(1)}\n`);
}

class Job {
  readonly #cancellation = new AbortController();
  #stopAt = Infinity;
  #reported = 0;
  #isLost = false;
  #shouldNest = false;

  constructor(
    readonly db: Tenure,
    readonly command: Start,
  ) {}

  async run(): Promise<void> {
    const { db } = this;
    const { names, mode, job, candidate, priority, permits, delay, slot, oblivious, bare } = this.command;
    const common = { signal: this.#cancellation.signal, labels: { job } };

    try {
      if (mode === "term" && oblivious) {
        // Only a callback keeps its term after `close`.
        await db.election(names[0]).run("", { ...common, id: candidate, priority }, async (term) => {
          await this.#work(term);
          this.cancel();
        });
      } else if (mode === "term") {
        await using term = await db.election(names[0]).lead("", { ...common, id: candidate, priority });
        await this.#work(term);
      } else if (slot) {
        const options = { ...common, lockDelayMs: delay * 1000, slot: new Date(slot * 1000), retry: true };
        await db.locks.once(names[0], options, (lock) => this.#work(lock));
      } else {
        const options = {
          ...common,
          lockDelayMs: delay * 1000,
          ...(mode === "permits" ? { permits } : { mode }),
        };
        if (bare) {
          await using lock = await db.locks.acquire(names[0], options);
          await this.#work(lock);
        } else {
          await db.locks.request(names[0], options, (lock) => this.#work(lock));
        }
      }
    } catch (error) {
      const isDocumented =
        error instanceof TenureError || (common.signal.aborted && error === common.signal.reason);
      this.#emit(isDocumented ? "log" : "crash", { text: String(error) });
    }
    this.#emit("done");
  }

  finish(): void {
    this.#stopAt = 0;
  }

  nest(): void {
    this.#shouldNest = true;
  }

  cancel(): void {
    this.#cancellation.abort();
    this.#stopSlowly();
  }

  async #work(held: Held): Promise<void> {
    this.#emit("enter", { token: held.token });
    if (this.command.oblivious) return this.#workObliviously(held);

    if (!this.command.deaf) held.onReleaseRequested(() => this.#emit("asked"));
    if (this.command.freeze && !hasFrozen) {
      hasFrozen = true;
      process.kill(process.pid, "SIGSTOP");
    }

    if (this.command.write_after !== null) {
      void this.#report(this.#addToSet(held, this.command.write_after));
    }
    while (this.#tick(held)) await this.#step();
    this.#emit("exit");
  }

  async #workObliviously(held: Held): Promise<void> {
    const tick = (): void => this.#emit("tick", { until: now() + held.remainingMs / 1000 });
    tick();
    while (this.#stopAt > 0) await this.#step();

    await this.#report(held.kv.put(held.name, this.command.job));
    tick();
    this.#emit("exit");
  }

  /** Pauses, and starts an inner lock if one was ordered. That must happen in the context of the work. */
  async #step(): Promise<void> {
    await sleep(TICK_S * 1000);
    if (!this.#shouldNest) return;

    this.#shouldNest = false;
    this.db.locks
      .request(`${this.command.names[0]}-inner`, () => {})
      .then(
        () => this.#emit("nested"),
        (error: unknown) => this.#emit("unsure", { text: String(error) }),
      );
  }

  /** Checks the handle, and returns whether the work continues. */
  #tick(held: Held): boolean {
    // The clock is read first, so that a pause can only make the deadline earlier.
    const until = now() + held.remainingMs / 1000;
    try {
      held.check();
      if (this.#isLost || until > this.#reported + TICK_S) {
        this.#reported = until;
        this.#emit("tick", { until });
      }
    } catch (error) {
      if (!this.#isLost) this.#emit("lost", { text: String(error) });
      this.#isLost = true;
      this.#stopSlowly();
    }
    return now() < this.#stopAt;
  }

  async #addToSet({ kv, name }: Held, pauseSeconds: number): Promise<bigint> {
    const found = await kv.get(name);
    this.#emit("read");
    await sleep(pauseSeconds * 1000);
    return kv.put(name, `${found?.value ?? ""} ${this.command.job}`);
  }

  async #report(write: Promise<bigint>): Promise<void> {
    try {
      this.#emit("wrote", { token: await write });
    } catch (error) {
      if (error instanceof StaleError) this.#emit("refused");
      else this.#emit(error instanceof TenureError ? "unsure" : "crash", { text: String(error) });
    }
  }

  #stopSlowly(): void {
    this.#stopAt = Math.min(this.#stopAt, now() + this.command.linger);
  }

  #emit(kind: string, fields?: Parameters<typeof emit>[2]): void {
    emit(this.command.job, kind, fields);
  }
}

/** Stands for term after term, until the client is closed or the work fails. */
async function stand(db: Tenure, command: Stand): Promise<void> {
  const { job, election, priority } = command;
  const rank = (): number => command.final_rank;
  const finalRank = (endedEpoch: number | bigint): number => {
    emit(job, "final", { token: BigInt(endedEpoch) });
    if (rank() < 0) throw new DeclineError("no data");
    return rank();
  };
  const lead = async ({ token, epoch, signal }: Term): Promise<void> => {
    emit(job, "epoch", { token: epoch });
    emit(job, "enter", { token });
    await sleep(command.fails_after * 1000, undefined, { signal }).finally(() => emit(job, "exit"));
    throw new Error("the work failed");
  };

  try {
    await db
      .election(election)
      .run(
        "",
        { id: job, priority, retryFailed: command.retry_failed, ...(rank() ? { rank, finalRank } : {}) },
        lead,
      );
    emit(job, "done");
  } catch (error) {
    emit(job, "done", { text: String(error) });
  }
}

async function register(db: Tenure, client: string, service: string): Promise<void> {
  const instance = await db.register(service, { id: client, host: "127.0.0.1", port: 80 });
  instances.set(client, instance);
  instance.signal.addEventListener("abort", () =>
    emit(client, "ended", { text: String(instance.signal.reason) }),
  );
}

async function resolve(db: Tenure, client: string, service: string): Promise<void> {
  await using resolver = await db.resolve(service);
  emit(client, "found", { token: BigInt(resolver.all.length) });
}

async function observe(db: Tenure, client: string, election: string): Promise<void> {
  for await (const leader of db.election(election).observe()) {
    emit(client, "leader", { token: leader?.epoch ?? 0n });
  }
}

function reportFailure(client: string, kind: string, work: Promise<void>): void {
  work.catch((error: unknown) => emit(client, kind, { text: String(error) }));
}

const instances = new Map<string, Registration>();
const clients = new Map<string, Tenure>();
const jobs = new Map<string, Job>();

for await (const line of createInterface(process.stdin)) {
  const command = JSON.parse(line) as Command;
  if (command.op === "open") {
    const { endpoints, ttl, timeout, cacert, user, password } = command;
    clockOffset = command.offset;
    const options = { ttlMs: ttl * 1000, timeoutMs: timeout * 1000, caFile: cacert, user, password };
    clients.set(command.client, new Tenure(endpoints, options));
  } else if (command.op === "close") {
    const db = clients.get(command.client);
    void db?.close().then(() => emit(command.client, "closed"));
    clients.delete(command.client);
  } else if (command.op === "shutdown") {
    const db = clients.get(command.client)!;
    void db.shutdown({ graceMs: command.grace * 1000 }).then(() => emit(command.client, "closed"));
  } else if (command.op === "register") {
    reportFailure(
      command.client,
      "log",
      register(clients.get(command.client)!, command.client, command.service),
    );
  } else if (command.op === "leave") {
    void instances
      .get(command.client)!
      .leave()
      .then(() => emit(command.client, "left"));
  } else if (command.op === "resolve") {
    reportFailure(
      command.client,
      "unsure",
      resolve(clients.get(command.client)!, command.client, command.service),
    );
  } else if (command.op === "observe") {
    reportFailure(
      command.client,
      "log",
      observe(clients.get(command.client)!, command.client, command.election),
    );
  } else if (command.op === "stand") {
    void stand(clients.get(command.client)!, command);
  } else if (command.op === "start") {
    const job = new Job(clients.get(command.client)!, command);
    jobs.set(command.job, job);
    void job.run().then(() => jobs.delete(command.job));
  } else {
    jobs.get(command.job)?.[command.op]();
  }
}
process.exit(0);
