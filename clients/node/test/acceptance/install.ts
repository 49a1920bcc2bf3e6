// Projects outside the checkout that use the tarball.

import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import type { TestContext } from "node:test";

import { execute, folder, ROOT } from "../fixture.js";

/** Returns a new project with the library, other packages, and a file of this folder. */
export async function install(t: TestContext, file: string, ...packages: string[]): Promise<string> {
  const cwd = folder(t);
  const tarball = (await execute(`${ROOT}/package`, [cwd])).stdout.trim();
  writeFileSync(`${cwd}/package.json`, '{"type":"module"}');
  writeFileSync(`${cwd}/events`, "");
  await execute("npm", ["install", "--ignore-scripts", "--no-audit", `./${tarball}`, ...packages], { cwd });

  copyFileSync(`${ROOT}/test/acceptance/${file}`, `${cwd}/${basename(file)}`);
  if (!file.endsWith(".ts")) return cwd;

  // Compiling there checks the package's declarations too.
  const flags = "--strict --module nodenext --target es2025 --types node".split(" ");
  flags.push("--experimentalDecorators", "--emitDecoratorMetadata");
  flags.push("--typeRoots", `${ROOT}/node_modules/@types`);
  await execute(`${ROOT}/node_modules/.bin/tsc`, [...flags, basename(file)], { cwd });
  return cwd;
}

/** Returns a function that reads the events of some kinds from a project's log. */
export function eventsIn(
  cwd: string,
): (...kinds: string[]) => { pid: number; kind: string; value: string }[] {
  return (...kinds) =>
    [...readFileSync(`${cwd}/events`, "utf8").matchAll(/(\d+) (\w+) (.*)\n/g)]
      .map(([, pid, kind = "", value = ""]) => ({ pid: Number(pid), kind, value }))
      .filter(({ kind }) => kinds.includes(kind));
}
