// Finds the address that an instance advertises if it is given no host.

import { createSocket } from "node:dgram";
import dns from "node:dns/promises";
import { once } from "node:events";
import { isIP } from "node:net";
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

/**
 * Returns whether `host` is an address of this machine, or its name with or without a domain. Other
 * names are not resolved, so that an instance's host does not depend on DNS.
 */
export async function isLocal(host: string): Promise<boolean> {
  const bare = host.replace(/^\[|[\].]$/g, "").toLowerCase();
  if (!isIP(bare)) {
    const own = hostname().toLowerCase();
    return bare === "localhost" || `${bare}.`.startsWith(`${own}.`) || own.startsWith(`${bare}.`);
  }

  const socket = createSocket(bare.includes(":") ? "udp6" : "udp4");
  try {
    await once(socket.bind({ address: bare, exclusive: true }), "listening");
    // Connecting sends nothing. It fails for a foreign address that the system allows to bind.
    socket.connect(socket.address().port, bare);
    await once(socket, "connect");
    return true;
  } catch {
    return false;
  } finally {
    socket.close();
  }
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
