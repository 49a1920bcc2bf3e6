// Candidates that are refused, and leaders whose work fails.

import assert from "node:assert/strict";
import { test } from "node:test";

import { RefusedError, UnavailableError } from "../src/index.js";
import { TestServer } from "../src/testing.js";
import { connect, execute, post, program, proxy, refuse, unique, until } from "./fixture.js";

/** Returns whether each term of an election has failed, the oldest first. */
async function failures(name: string): Promise<boolean[]> {
  const { terms } = await post<{ terms: { failed?: boolean }[] }>("/v1/elections/history", { name });
  assert.doesNotMatch(JSON.stringify(terms), /secret/);
  return terms.map((term) => term.failed ?? false).reverse();
}

test("a campaign outlasts a refused login and a missing permission, unlike a call for one term", async (t) => {
  const binaries = process.env.TENURE_BIN!;
  const server = await TestServer.start({ binary: `${binaries}/tenured`, flags: ["--bcrypt-cost=4"] });
  t.after(() => server.close());
  const administer = (line: string) =>
    execute(`${binaries}/tenure`, line.split(" "), { env: { TENURE_ENDPOINTS: server.endpoint } });
  await administer("user add root:example --role root");
  await administer("auth enable");

  const warnings: string[] = [];
  const election = server
    .client({ user: "app:example", onWarning: (text) => warnings.push(text) })
    .election("e");
  const elected = new AbortController();
  const campaign = election.run("", { signal: elected.signal }, () => elected.abort());

  for (const [reason, repair] of [
    [/authentication failed/, "user add app:example"],
    [/permission/, "grant app election e"],
  ] as const) {
    await until(() => warnings.some((text) => reason.test(text)));
    await assert.rejects(election.lead("", { id: "once" }), reason);
    await administer(`--user=root:example ${repair}`);
  }
  await campaign;
  assert.ok(elected.signal.aborted);
});

test("a campaign pauses after a refusal, warns once of it, and ends at an invalid request", async (t) => {
  const stands: number[] = [];
  const endpoint = await proxy(t, (path, response) => {
    if (!path.endsWith("/stand")) return false;
    return refuse(response, "never", stands.push(performance.now()) < 3 ? "QUOTA" : "NAME_INVALID");
  });
  const warnings: string[] = [];
  const election = connect(t, endpoint, { onWarning: (text) => warnings.push(text) }).election(unique());

  await assert.rejects(
    election.run("", () => {}),
    { reason: "NAME_INVALID" },
  );
  assert.ok(stands[2]! - stands[0]! >= 3000);
  assert.equal(warnings.length, 1);
});

test("failed work fails its term, and the campaign pauses or rejects", async (t) => {
  const election = connect(t).election(unique());
  const errors = [undefined, new UnavailableError("secret"), new RefusedError("secret", "", 7)];
  const starts: number[] = [];
  const campaign = election.run("", () => {
    const error = errors[starts.push(performance.now()) - 1];
    if (error) throw error;
  });

  await assert.rejects(campaign, RefusedError);
  await until(async () => !(await election.leader()));
  assert.deepEqual(await failures(election.name), [false, true, true]);
  assert.ok(starts[2]! - starts[1]! >= 1000);
});

test("a term is recorded as failed before its error ends the process", async () => {
  const name = unique();
  await assert.rejects(program(`await db.election("${name}").run("", () => null.property);`), /TypeError/);
  await until(async () => (await failures(name))[0]);
});

for (const request of ["signal", "shutdown"]) {
  test(`an error that follows a ${request} does not fail the term`, async (t) => {
    const db = connect(t);
    const name = unique();
    const stop = new AbortController();

    await db.election(name).run("", { signal: stop.signal }, async () => {
      await (request === "signal" ? Promise.resolve(stop.abort()) : db.shutdown());
      throw new Error("interrupted");
    });
    assert.deepEqual(await failures(name), [false]);
  });
}

test("the holder of a term's handle records a failure with fail", async (t) => {
  const election = connect(t).election(unique());
  assert.ok(await (await election.lead("")).fail());
  const second = await election.lead("");
  await second.release();

  assert.equal(await second.fail(), false);
  assert.deepEqual(await failures(election.name), [true, false]);
});
