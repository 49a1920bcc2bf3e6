// The text form of guards; see clients/conformance/guards.json.

import * as validate from "../validate.js";

/** A token of 0 is refused, as its condition would hold once the grant has ended. */
const GUARD = /^((?:[\w.~/-]|%[\dA-Fa-f]{2})+)=\+?0*([1-9]\d{0,18})$/;

export interface Compare {
  key: string;
  target: "CREATE";
  create_revision: string;
}

/** Returns the conditions of a transaction that hold while the grants last. */
export function parseGuard(text: string): Compare[] {
  const parts = validate.text("guard", text, 1, 8192).split(",");
  validate.number("the number of guards", parts.length, 1, 64);

  return parts.map((part) => {
    const [, key, token] = GUARD.exec(part.trim()) ?? [];
    if (!key || !token || BigInt(token) >= 1n << 63n) {
      throw new TypeError(`invalid guard '${part}': expected KEY=TOKEN; pass the grant's guard unchanged`);
    }

    const bytes = key.replace(/%(..)/g, (_, hex: string) => String.fromCharCode(parseInt(hex, 16)));
    return { key: Buffer.from(bytes, "latin1").toString("base64"), target: "CREATE", create_revision: token };
  });
}
