// TLS and users, each with a member of its own.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import dns from "node:dns/promises";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { test, type TestContext } from "node:test";

import { RefusedError, type TenureOptions, UntrustedError } from "../src/index.js";
import { connect, execute, FIRST, folder, post, program, ROOT, until } from "./fixture.js";

/** Starts a member. Returns its port, and a function that kills and restarts it. */
async function startMember(
  t: TestContext,
  scheme: string,
  flags: string[],
): Promise<[string, () => Promise<void>]> {
  const words = ["member", `${process.env.TENURE_BIN}/tenured`, folder(t)];
  const launcher = spawn(`${ROOT}/../conformance/cluster.py`, words, { stdio: ["pipe", "pipe", "inherit"] });
  const responses = createInterface(launcher.stdout)[Symbol.asyncIterator]();
  const ask = async (...command: string[]): Promise<string> => {
    launcher.stdin.write(`${JSON.stringify(command)}\n`);
    const response = await responses.next();
    return response.done ? assert.fail(`cluster.py ended at ${command[0]}`) : response.value;
  };
  t.signal.addEventListener("abort", () => launcher.stdin.end());

  const port = await ask("port");
  const restart = async (): Promise<void> => {
    await ask("kill");
    await ask("start", `${scheme}://127.0.0.1:${port}`, ...flags);
  };
  await restart();
  return [port, restart];
}

/** Writes PATH.pem and PATH.key: a CA, or a certificate for `name` that `issuer` signs. */
async function certify(path: string, issuer?: string, name = "DNS:members.invalid"): Promise<void> {
  const words = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split(" ");
  words.push("-subj", `/CN=${path.split("/").at(-1)}`, "-out", `${path}.pem`, "-keyout", `${path}.key`);
  if (issuer) {
    words.push("-CA", `${issuer}.pem`, "-CAkey", `${issuer}.key`, "-addext", "basicConstraints=CA:FALSE");
    words.push("-addext", `subjectAltName=${name}`);
  }
  await execute("openssl", words);
}

test("TLS verifies the endpoint's name, fails at once, and reloads changed files", async (t) => {
  const home = folder(t);
  for (const name of ["good", "bad"]) {
    await certify(`${home}/${name}-ca`);
    await certify(`${home}/${name}`, `${home}/${name}-ca`);
  }
  const good = { caFile: `${home}/good-ca.pem`, certFile: `${home}/good.pem`, keyFile: `${home}/good.key` };
  // The CA that matters follows another one without a newline.
  await certify(`${home}/unrelated-ca`);
  const authorities = [`${home}/unrelated-ca.pem`, good.caFile].map((path) =>
    readFileSync(path, "utf8").trimEnd(),
  );
  writeFileSync(good.caFile, authorities.join(""));
  const bad = { ...good, certFile: `${home}/bad.pem`, keyFile: `${home}/bad.key` };
  const [port] = await startMember(t, "https", [
    `--cert-file=${good.certFile}`,
    `--key-file=${good.keyFile}`,
    `--trusted-ca-file=${good.caFile}`,
    "--client-cert-auth",
  ]);
  t.mock.method(dns, "lookup", () => Promise.resolve([{ address: "127.0.0.1" }]));
  const endpoint = `members.invalid:${port}`;

  const mistakes: [string, TenureOptions][] = [
    [endpoint, { ...good, caFile: `${home}/bad-ca.pem` }],
    [endpoint, { caFile: good.caFile }],
    [endpoint, bad],
    [`other.invalid:${port}`, good],
    [`127.0.0.1:${port}`, good],
    [FIRST, good],
  ];
  for (const mistake of mistakes) {
    const db = connect(t, ...mistake);
    await assert.rejects(db.locks.acquire("a", { waitMs: 60_000 }), UntrustedError, JSON.stringify(mistake));
    await assert.rejects(db.resolve("a"), UntrustedError);
  }

  const db = connect(t, endpoint, bad);
  await assert.rejects(
    db.election("a").run("", () => {}),
    UntrustedError,
  );
  copyFileSync(good.certFile, bad.certFile);
  copyFileSync(good.keyFile, bad.keyFile);
  await db.locks.request("a", (lock) => lock.kv.put("a", ""));
});

test("without caFile, the client trusts the CAs that Node trusts", async (t) => {
  const home = folder(t);
  await certify(`${home}/ca`);
  await certify(`${home}/other-ca`);
  await certify(`${home}/member`, `${home}/ca`, "IP:127.0.0.1");
  const [port] = await startMember(t, "https", [
    `--cert-file=${home}/member.pem`,
    `--key-file=${home}/member.key`,
  ]);
  const read = (env: NodeJS.ProcessEnv): Promise<string> =>
    program(`process.stdout.write(await db.kv.get("a").then(() => "trusted", (error) => error.name))`, {
      TENURE_ENDPOINTS: `https://127.0.0.1:${port}`,
      ...env,
    });
  const extra = { NODE_EXTRA_CA_CERTS: `${home}/ca.pem` };

  assert.equal(await read({}), "UntrustedError");
  assert.equal(await read(extra), "trusted");
  assert.equal(
    await read({ ...extra, TENURE_CERT: `${home}/member.pem`, TENURE_KEY: `${home}/member.key` }),
    "trusted",
  );
  assert.equal(await read({ NODE_OPTIONS: "--use-openssl-ca", SSL_CERT_FILE: `${home}/ca.pem` }), "trusted");
  assert.equal(await read({ ...extra, TENURE_CACERT: `${home}/other-ca.pem` }), "UntrustedError");
});

test("renewals and streams log in again when their token is no longer valid", async (t) => {
  const [port, restart] = await startMember(t, "http", ["--bcrypt-cost=4", "--auth-token-ttl=1"]);
  const endpoint = `127.0.0.1:${port}`;
  const root = { user: "root", password: "a:ä" };
  const early = connect(t, endpoint, root);
  await early.kv.put("a", "without authentication");

  await post("/v3/auth/user/add", { name: "root", password: root.password }, endpoint);
  await post("/v3/auth/user/grant", { user: "root", role: "root" }, endpoint);
  await post("/v3/auth/enable", {}, endpoint);
  for (const options of [{}, { user: "root:wrong" }]) {
    await assert.rejects(connect(t, endpoint, options).locks.acquire("a", { waitMs: 60_000 }), RefusedError);
  }

  const resolver = await connect(t, endpoint, root).resolve("web");
  const lock = await connect(t, endpoint, root).locks.acquire("a");
  const deadline = performance.now() + lock.remainingMs;
  await until(() => lock.remainingMs > Math.max(deadline + 2000 - performance.now(), 0));
  assert.ok(await lock.release());

  await restart();
  await early.register("web", { port: 80 });
  await until(() => resolver.pick());
});
