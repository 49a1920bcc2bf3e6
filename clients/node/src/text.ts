// Text for logs and for the server's records.

import { inspect } from "node:util";

/** Returns the message of any thrown value. */
export function describe(error: unknown): string {
  // In Jest's sandbox, Node's own errors are not instances of `Error`.
  return error instanceof Error || Error.isError(error) ? error.message || error.name : inspect(error);
}

/** Returns valid Unicode of at most 256 bytes, the server's limit for labels and notes. */
export function shorten(text: string): string {
  const bytes = Buffer.alloc(256);
  return bytes.toString("utf8", 0, bytes.write(text));
}

/** Returns the type of an error, which unlike its message contains no secret. */
export function typeOf(error: unknown): string {
  return error instanceof Error ? error.constructor.name : typeof error;
}
