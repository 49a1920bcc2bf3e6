// Candidates that are refused, and leaders whose work fails.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";

import { type Held, RefusedError, type TenureOptions, UnavailableError } from "../src/index.js";
import { TestServer } from "../src/testing.js";
import { connect, ENDPOINTS, execute, post, program, proxy, refuse, unique, until } from "./fixture.js";

/** Returns whether each term of an election has failed, the oldest first. */
async function failures(name: string): Promise<boolean[]> {
  const { terms } = await post<{ terms: { failed?: boolean }[] }>("/v1/elections/history", { name });
  assert.doesNotMatch(JSON.stringify(terms), /secret/);
  return terms.map((term) => term.failed ?? false).reverse();
}

/** Starts a server that has the user root, and returns it with a function that runs the command line. */
async function serverWithRoot(t: TestContext): Promise<[TestServer, (line: string) => Promise<unknown>]> {
  const binaries = process.env.TENURE_BIN!;
  const server = await TestServer.start({ binary: `${binaries}/tenured`, flags: ["--bcrypt-cost=4"] });
  t.after(() => server.close());
  const administer = (line: string) =>
    execute(`${binaries}/tenure`, line.split(" "), { env: { TENURE_ENDPOINTS: server.endpoint } });

  await administer("user add root:example --role root");
  return [server, administer];
}

/** Campaigns in the election e for up to a minute, and collects its terms and warnings. */
function campaignIn(server: TestServer, options: TenureOptions) {
  const warnings: string[] = [];
  const terms: Held[] = [];
  const db = server.client({ ...options, ttlMs: 3000, onWarning: (text) => warnings.push(text) });
  const election = db.election("e");
  const ended = election.run("", { signal: AbortSignal.timeout(60_000) }, async (term) => {
    terms.push(term);
    await once(term.signal, "abort");
  });

  const warned = (pattern: RegExp) => until(() => warnings.some((text) => pattern.test(text)));
  return { election, terms, ended, warned };
}

for (const [reason, options] of [
  ["authentication failed", { user: "root:mistyped" }],
  ["user name is empty", {}],
] as const) {
  test(`a campaign ends with "${reason}" if no login has succeeded`, async (t) => {
    const [server, administer] = await serverWithRoot(t);
    const earlier = campaignIn(server, options);
    await until(() => earlier.terms[0]);
    await Promise.all([assert.rejects(earlier.ended, new RegExp(reason)), administer("auth enable")]);

    const later = campaignIn(server, options);
    await assert.rejects(later.ended, new RegExp(reason));
    await later.warned(new RegExp(`no longer campaigning.*${reason}`));
  });
}

test("a campaign outlasts a missing permission and a changed password, unlike a call for one term", async (t) => {
  const [server, administer] = await serverWithRoot(t);
  await administer("user add app:example");
  await administer("auth enable");
  const { election, terms, warned } = campaignIn(server, { user: "app:example" });

  await warned(/retrying.*permission/);
  await assert.rejects(election.lead("", { id: "once" }), /permission/);
  await administer("--user=root:example grant app election e");
  await until(() => terms[0]);

  await administer("--user=root:example user password app --new-password=changed");
  await warned(/was refused; retrying.*authentication failed/);
  await assert.rejects(election.lead("", { id: "once" }), /authentication failed/);
  await administer("--user=root:example user password app --new-password=example");
  await until(() => terms[1]);
});

for (const event of ["loss", "handover"]) {
  test(`a campaign logs any error that follows a ${event}, and continues`, async (t) => {
    const warnings: string[] = [];
    const name = unique();
    const election = connect(t, ENDPOINTS, { onWarning: (text) => warnings.push(text) }).election(name);
    const terms: Held[] = [];
    const campaign = election.run("", async (term) => {
      if (terms.push(term) > 1) throw new Error("the next term");
      await new Promise((resolve) => {
        term.signal.addEventListener("abort", resolve);
        term.onReleaseRequested(resolve);
      });
      throw new Error("the child was killed");
    });
    const ended = assert.rejects(campaign, /the next term/);
    await until(() => terms[0]);

    if (event === "loss") {
      await post("/v1/elections/depose", { name, token: String(terms[0]!.token), skip_delay: true });
    } else {
      const successor = connect(t).election(name).lead("", { id: "other" });
      const detail = () => post<{ candidates?: unknown[] }>("/v1/elections/leader", { name, detail: true });
      await until(async () => (await detail()).candidates);
      await execute(`${process.env.TENURE_BIN}/tenure`, ["transfer", name, "--to", "other"]);
      await (await successor).release();
    }

    await ended;
    assert.match(warnings.join(), /the child was killed/);
  });
}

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
  assert.equal(warnings.length, 2);
  assert.match(warnings[1]!, /no longer campaigning/);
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
