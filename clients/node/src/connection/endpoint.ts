// The notations of endpoints; see clients/conformance/endpoints.json.

import { isIPv6 } from "node:net";

export interface Endpoint {
  readonly host: string;
  readonly port: number;
  /** The name or IP address that the certificate must have. Absent without TLS. */
  readonly tlsName?: string;
}

const NOTATION = /^(?:(https?):\/\/)?(?:([\w.-]+)(?::(\d+))?|\[(.+)\](?::(\d+))?|([\da-f:.]+))\/?$/;

/** Parses endpoints that are separated by commas or whitespace. */
export function parseEndpoints(list: string, forceTls: boolean): Endpoint[] {
  // Do not repeat a password in the error.
  if (list.includes("@")) throw new TypeError("invalid endpoint: pass the user and password as options");
  const texts = list.split(/[\s,]+/).filter(Boolean);
  if (texts.length === 0) throw new TypeError("no endpoint is given; expected HOST:PORT");

  const defaultScheme = list.toLowerCase().includes("https://") ? "https" : "http";
  return texts.map((text) => {
    const [, scheme = defaultScheme, name, namePort, bracketed, bracketedPort, bare] =
      NOTATION.exec(text.toLowerCase()) ?? [];
    const host = name ?? bracketed ?? bare ?? "";
    const port = Number(namePort ?? bracketedPort ?? 2379);
    if (!(name || isIPv6(host)) || port < 1 || port > 65_535) {
      throw new TypeError(`invalid endpoint '${text}'; expected HOST:PORT or https://HOST:PORT`);
    }

    return forceTls || scheme === "https" ? { host, port, tlsName: host.replace(/\.$/, "") } : { host, port };
  });
}

export function authority(host: string, port: number): string {
  return host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
}
