// Finds the server's binary for `TestServer`.

import { createRequire } from "node:module";
import { join } from "node:path";

const SYSTEM = `${process.platform}-${process.arch}`;
const PACKAGED_SYSTEMS = ["linux-x64", "linux-arm64"];

/** Returns the server in `TENURED`, or else that of the package `tenure-server`, or else a name for the `PATH`. */
export function findBinary(): string {
  // In a workspace, the package may be installed beside the tests or beside this library.
  const origins = [
    join(process.cwd(), "package.json"),
    ...(typeof __filename === "string" ? [__filename] : []),
  ];
  return process.env.TENURED || origins.map(packagedBinary).find(Boolean) || "tenured";
}

export function installationAdvice(): string {
  return PACKAGED_SYSTEMS.includes(SYSTEM)
    ? "install the package tenure-server, or put tenured on the PATH, or set TENURED"
    : `tenure-server has no binary for ${SYSTEM}; run the tests in a Linux container, or build tenured ` +
        "with Cargo and set TENURED";
}

function packagedBinary(origin: string): string | undefined {
  // With pnpm, only `tenure-server` itself sees the package for this system.
  const server = resolve("tenure-server/package.json", origin) ?? origin;
  return resolve(`tenure-server-${SYSTEM}/bin/tenured`, server);
}

function resolve(name: string, origin: string): string | undefined {
  try {
    return createRequire(origin).resolve(name);
  } catch {
    return undefined;
  }
}
