// Finds the address that an instance advertises if it is given no host.

import { createSocket } from "node:dgram";
import dns from "node:dns/promises";
import { once } from "node:events";
import { hostname } from "node:os";

import { ATTEMPT_MS } from "../connection/cluster.js";
import type { Endpoint } from "../connection/endpoint.js";
import { join, type Stops } from "../latch.js";

/** Loopback, link-local and unspecified addresses. */
const LOCAL = /^(127\.|169\.254\.|0\.0\.0\.0$|::1?$|fe80:)/;

/** Returns this machine's address on the route to a member, else one of its name, else that name. */
export async function defaultHost(endpoints: Endpoint[], stops: Stops): Promise<string> {
  for (const { host, port } of endpoints) {
    for (const peer of await addressesOf(host, stops)) {
      const source = await sourceFor(peer, port).catch(() => undefined);
      if (source && !LOCAL.test(source)) return source;
    }
  }

  return (await addressesOf(hostname(), stops)).find((address) => !LOCAL.test(address)) ?? hostname();
}

async function addressesOf(host: string, stops: Stops): Promise<string[]> {
  const lookup = dns.lookup(host, { all: true, verbatim: false }).catch(() => []);
  return (await join(lookup, stops, ATTEMPT_MS))?.map((found) => found.address) ?? [];
}

async function sourceFor(peer: string, port: number): Promise<string> {
  const socket = createSocket(peer.includes(":") ? "udp6" : "udp4");
  try {
    // Connecting a UDP socket sends nothing.
    socket.connect(port, peer);
    await once(socket, "connect");
    return socket.address().address;
  } finally {
    socket.close();
  }
}
