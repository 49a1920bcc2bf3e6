// Ranks of candidates: fixed ones, and those that follow the application.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { BusyError, type CandidateOptions, type RankFunction, type TenureOptions } from "../src/index.js";
import {
  block,
  connect,
  ENDPOINTS,
  post,
  program,
  proxy,
  refuse,
  suspend,
  unique,
  until,
} from "./fixture.js";

interface Candidate {
  session_id: string;
  rank?: string;
  ineligible?: boolean;
  report?: object;
  labels: Record<string, string>;
}

async function candidates(name: string): Promise<Candidate[]> {
  const found = await post<{ candidates?: Candidate[] }>("/v1/elections/leader", { name, detail: true });
  return found.candidates ?? [];
}

/** A candidate whose rank function a test replaces, and which has a proxy that counts its requests. */
class Replica {
  readonly name = unique();
  readonly warnings: string[] = [];
  readonly requests: string[] = [];
  calls = 0;
  isLeading = false;
  read: RankFunction = () => 100;
  /** The proxy refuses requests whose path ends with this. */
  refused: string | undefined;

  /** Waits behind a leader with rank 100. The default TTL gives the function one second. */
  async standBehindLeader(t: TestContext, options: TenureOptions = {}): Promise<this> {
    await connect(t, ENDPOINTS, { ttlMs: 600_000 }).election(this.name).lead("primary");
    await this.stand(t, options);
    await this.awaitRank("100");
    return this;
  }

  async stand(t: TestContext, options: TenureOptions, candidate: CandidateOptions = {}): Promise<void> {
    const endpoint = await proxy(t, (path, response) => {
      this.requests.push(path);
      return this.refused && path.endsWith(this.refused) && refuse(response, "never");
    });
    const db = connect(t, endpoint, {
      ttlMs: 3000,
      onWarning: (text) => this.warnings.push(text),
      ...options,
    });
    const rank: RankFunction = (signal) => {
      this.calls++;
      return this.read(signal);
    };
    void db.election(this.name).run("replica", { rank, ...candidate }, ({ signal }) => {
      this.isLeading = true;
      return once(signal, "abort");
    });
  }

  count(suffix: string): number {
    return this.requests.filter((path) => path.endsWith(suffix)).length;
  }

  async awaitRank(rank: string, isEligible = true): Promise<void> {
    await until(async () => {
      const found = await candidates(this.name);
      return found.length === 1 && found[0]!.rank === rank && !found[0]!.ineligible === isEligible;
    });
  }

  /** Waits until so many further readings have been taken and sent. */
  async awaitReadings(count: number): Promise<void> {
    const target = this.calls + count + 1;
    await until(() => this.calls >= target);
  }
}

test("fixed ranks above 2^53 decide exactly, and labels are sent", async (t) => {
  const name = unique();
  const election = connect(t).election(name);
  const term = await election.lead("primary");
  const behind = election.lead("behind", { id: "behind", rank: 2n ** 53n, labels: { zone: "a" } });
  await until(async () => (await candidates(name))[0]?.labels.zone === "a");
  const ahead = election.lead("ahead", { id: "ahead", rank: 2n ** 53n + 1n });
  await until(async () => (await candidates(name)).length === 2);

  await term.release();
  assert.equal(await Promise.race([ahead.then(() => "ahead"), behind.then(() => "behind")]), "ahead");
  await (await ahead).release();
  await (await behind).release();
});

test("a fixed rank must be an exact integer of 64 bits", async (t) => {
  const election = connect(t).election(unique());
  await assert.rejects(election.lead("", { rank: 2 ** 53 }), /RangeError: rank .* use a bigint/);
  await assert.rejects(election.lead("", { rank: 1.5 }), /RangeError: rank must be a safe integer/);
  await assert.rejects(election.lead("", { rank: 2n ** 63n }), /RangeError: rank must fit/);
  await assert.rejects(election.lead("", { rank: "7" as never }), /TypeError: rank must be a bigint or/);
});

test("only changes of a live rank are sent, also above 2^53", async (t) => {
  // A lost session would cause further updates, so this one outlasts a busy machine's pauses.
  const replica = await new Replica().standBehindLeader(t, { ttlMs: 9000 });
  replica.read = () => 100n;
  await replica.awaitReadings(1);
  assert.equal(replica.count("/update-candidate"), 0);

  replica.read = async () => 2n ** 63n - 1n;
  await replica.awaitRank("9223372036854775807");
  await replica.awaitReadings(1);
  replica.read = () => null;
  await replica.awaitRank("9223372036854775807", false);
  await replica.awaitReadings(1);
  assert.equal(replica.count("/update-candidate"), 2);
  assert.deepEqual(replica.warnings, []);
});

test("a failing rank function makes its candidate ineligible, and is reported once", async (t) => {
  // After a lost session, the server would no longer know the last rank.
  const replica = await new Replica().standBehindLeader(t, { ttlMs: 9000 });
  replica.read = () => assert.fail("no database");
  await replica.awaitRank("100", false);
  replica.read = () => Promise.reject(new Error("still no database"));
  await replica.awaitReadings(1);

  replica.read = () => 101;
  await replica.awaitRank("101");
  replica.read = () => 2 ** 53;
  await replica.awaitRank("101", false);
  assert.equal(replica.warnings.length, 2);
  assert.match(replica.warnings[0]!, /rank function failed.*: no database/);
  assert.match(replica.warnings[1]!, /rank function failed.*use a bigint/);
});

test("a hanging rank function is aborted, delays no renewal, and is not called again", async (t) => {
  const replica = await new Replica().standBehindLeader(t, { ttlMs: 6000 });
  const [before] = await candidates(replica.name);
  let hanging: { signal: AbortSignal; resolve: (rank: number) => void } | undefined;
  replica.read = (signal) => new Promise((resolve) => (hanging = { signal, resolve }));
  await replica.awaitRank("100", false);
  assert.ok(hanging!.signal.aborted);

  const calls = replica.calls;
  const target = replica.count("/beat") + 4;
  await until(() => replica.count("/beat") >= target);
  assert.equal((await candidates(replica.name))[0]!.session_id, before!.session_id);
  assert.equal(replica.calls, calls);

  // The late result is discarded.
  replica.read = () => 101;
  hanging!.resolve(666);
  await replica.awaitRank("101");
  assert.equal(replica.count("/update-candidate"), 2);
  assert.equal(replica.warnings.length, 1);
  assert.match(replica.warnings[0]!, /no result in 2000 ms/);
});

test("a rank function that blocks beyond its limit is late", async (t) => {
  const rank = (): number => {
    block(2100);
    return 1;
  };
  await assert.rejects(connect(t).election(unique()).lead("", { rank, waitMs: 0 }), BusyError);
});

test("a hanging rank function delays neither a wait limit nor the exit", async () => {
  const output = await program(`
    const election = new Tenure(undefined, { ttlMs: 600_000 }).election("${unique()}");
    const stop = new AbortController();
    const hang = () => new Promise(() => {});
    const lead = () => election.lead("", { rank: hang, waitMs: 1 }).catch((error) => error.name);
    // On a stalled machine, the cluster may miss the few seconds that it gets after the limit.
    let outcome = await lead();
    while (outcome === "UnavailableError") outcome = await lead();
    console.log(outcome);

    let calls = 0;
    const rank = () => (++calls === 1 ? null : (setImmediate(() => stop.abort()), hang()));
    await election.run("", { rank, signal: stop.signal }, () => console.log("elected"));
    console.log(calls);
  `);
  assert.equal(output, "BusyError\n2\n");
});

test("a live rank is read during a vacancy, until its candidate is elected", async (t) => {
  // With this TTL, only the vacancy causes readings.
  const replica = new Replica();
  replica.read = () => undefined;
  await replica.stand(t, { ttlMs: 600_000 });
  await replica.awaitReadings(2);
  replica.read = () => 7;
  await until(() => replica.isLeading);
});

test("a live rank is not read during its candidate's term", async (t) => {
  const replica = new Replica();
  const term = await connect(t).election(replica.name).lead("primary");
  await replica.stand(t, {});
  await replica.awaitRank("100");
  await term.release();
  await until(() => replica.isLeading);

  const calls = replica.calls;
  const target = replica.count("/beat") + 3;
  await until(() => replica.count("/beat") >= target);
  assert.equal(replica.calls, calls);
});

test("a live rank is sent again after a failed update, and needs no observer", async (t) => {
  const replica = new Replica();
  replica.refused = "/observe";
  await replica.standBehindLeader(t);
  await until(() => replica.warnings.some((text) => text.startsWith("cannot observe")));

  replica.refused = "/update-candidate";
  replica.read = () => 9000;
  await until(() => replica.count("/update-candidate") >= 2);
  replica.refused = undefined;
  await replica.awaitRank("9000");
  assert.equal(replica.warnings.filter((text) => text.startsWith("cannot update the rank")).length, 1);
});

test("a candidacy after a lost session starts with a new reading", async (t) => {
  const replica = await new Replica().standBehindLeader(t, { ttlMs: 60_000 });
  replica.refused = "/update-candidate";
  replica.read = () => 9000;
  suspend(t, 61_000);
  await until(async () => (await candidates(replica.name))[0]?.rank === "9000");
});

test("a function that is too slow for the settling period warns once", async (t) => {
  const replica = await new Replica().standBehindLeader(t);
  const settle = (seconds: number) =>
    post("/v1/elections/policy", { name: replica.name, set: { settle_s: seconds } });
  const warnings = () => replica.warnings.filter((text) => text.includes("an outdated rank may decide"));

  await settle(2);
  replica.read = () => sleep(700, 100);
  await replica.awaitReadings(2);
  assert.deepEqual(warnings(), []);

  await settle(1);
  await until(() => warnings().length > 0);
  await replica.awaitReadings(2);
  assert.equal(warnings().length, 1);
  assert.ok(warnings()[0]!.endsWith(`run \`tenure policy election ${replica.name} --settle 2s\``));
});

test("the greatest final rank wins each vacancy", async (t) => {
  const election = connect(t).election(unique());
  await post("/v1/elections/policy", {
    name: election.name,
    set: { replicas: { ids: ["steady", "growing"] } },
  });
  const leaders: string[] = [];
  let position = 0n;
  const finalRank = (endedEpoch: bigint): bigint => (position = 10n * endedEpoch);

  void election.run("", { id: "steady", priority: 1, rank: () => 5 }, () => leaders.push("steady"));
  void election.run("", { id: "growing", rank: () => position, finalRank }, () => leaders.push("growing"));
  await until(() => leaders.length >= 2);
  assert.deepEqual(leaders.slice(0, 2), ["steady", "growing"]);
});

test("a final rank is sent until it is confirmed, and read again after a change or a failure", async (t) => {
  const replica = new Replica();
  await post("/v1/elections/policy", { name: replica.name, set: { replicas: { ids: ["a", "b"] } } });
  const hasReported = async (): Promise<boolean> => Boolean((await candidates(replica.name))[0]?.report);
  const finalRank = t.mock.fn((): number => 100);

  replica.refused = "/update-candidate";
  await replica.stand(t, { ttlMs: 600_000 }, { id: "a", finalRank });
  await until(() => replica.count("/update-candidate") >= 1);
  replica.refused = undefined;
  await until(hasReported);
  await replica.awaitReadings(1);
  assert.equal(finalRank.mock.callCount(), 1);

  finalRank.mock.mockImplementation(() => assert.fail("cannot stop the stream"));
  replica.read = () => 101;
  await replica.awaitRank("101", false);
  assert.equal(await hasReported(), false);

  finalRank.mock.mockImplementation(() => 101);
  await until(hasReported);
});

test("a final reading may outlast a third of the TTL, and no other reading runs beside it", async (t) => {
  const replica = new Replica();
  await post("/v1/elections/policy", { name: replica.name, set: { replicas: { ids: ["a"] } } });
  let otherReadings: number | undefined;
  const finalRank = async (): Promise<number> => {
    const before = replica.calls;
    await sleep(1200);
    otherReadings = replica.calls - before;
    return 100;
  };

  await replica.stand(t, {}, { id: "a", finalRank });
  await until(() => replica.isLeading);
  assert.equal(otherReadings, 0);
});

test("a candidate without an id is told that it needs one", async (t) => {
  const warnings: string[] = [];
  const election = connect(t, undefined, { onWarning: (text) => warnings.push(text) }).election(unique());
  await post("/v1/elections/policy", { name: election.name, set: { replicas: { ids: ["a", "b", "c"] } } });

  void election.run("", { rank: () => 1, finalRank: () => 1 }, () => {});
  await until(() => warnings.some((text) => text.includes("not in the list of replicas")));
  assert.match(warnings[0]!, /count twice for the quorum/);
});

test("finalRank needs a rank function", async (t) => {
  const election = connect(t).election(unique());
  await assert.rejects(election.lead("", { rank: 1, finalRank: () => 1 }), /finalRank needs a function/);
});
