import { hostname } from "node:os";
import { basename } from "node:path";

import { shorten } from "../text.js";

/** The labels by which operators find this process. Its arguments may contain secrets. */
export const IDENTITY = {
  host: hostname(),
  pid: String(process.pid),
  command: shorten(basename(process.argv[1] ?? "node")),
};

/** Adds those labels if the server's limit leaves room. */
export function withIdentity(labels: Record<string, string>): Record<string, string> {
  const merged = { ...IDENTITY, ...labels };
  return Object.keys(merged).length <= 32 ? merged : labels;
}
