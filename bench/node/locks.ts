// Takes locks through Tenure's library, redlock or etcd3, for `bench-locks --driver`.
// bench/go/locks/driver.go describes the protocol.

import { createInterface } from "node:readline";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";

import { Etcd3, EtcdLockFailedError } from "etcd3";
import { Redis } from "ioredis";
import Redlock from "redlock";
import { Tenure } from "tenure-client";

type Locker = (name: string, work: () => Promise<void>) => Promise<void>;

const TTL_MS = 15_000;
/** The pause before another attempt at a busy lock that has no queue. */
const RETRY_MS = 10;

function connectTenure(addresses: string): Locker {
  const db = new Tenure(addresses.split(","), { ttlMs: TTL_MS });
  return (name, work) => db.locks.request(name, work);
}

function connectRedis(address: string): Locker {
  // The declarations of redlock describe an earlier ioredis.
  const client = new Redis(address) as unknown as Redlock.CompatibleRedisClient;
  // Redis has no queue. With the default delay of 200 ms, waiters would hardly compete.
  const redlock = new Redlock([client], { retryCount: -1, retryDelay: RETRY_MS, retryJitter: 5 });
  return async (name, work) => {
    const lock = await redlock.lock(name, TTL_MS);
    await work();
    await lock.unlock();
  };
}

function connectEtcd(addresses: string): Locker {
  const client = new Etcd3({ hosts: addresses.split(",") });
  return async (name, work) => {
    // The lock of etcd3 has no queue, and fails if it is busy.
    for (;;) {
      const lock = client.lock(name).ttl(TTL_MS / 1000);
      try {
        await lock.acquire();
      } catch (error) {
        if (!(error instanceof EtcdLockFailedError)) throw error;
        await sleep(RETRY_MS);
        continue;
      }

      await work();
      await lock.release();
      return;
    }
  };
}

/** Lets each task lock at least once, and then until `end`. Throws if two tasks hold a lock together. */
async function countAcquisitions(locker: Locker, tasks: number, locks: number, end: number): Promise<number> {
  const held = new Set<string>();
  let count = 0;

  const work = async (name: string): Promise<void> => {
    if (held.has(name)) throw new Error(`two tasks hold ${name}`);
    held.add(name);
    await setImmediate();
    held.delete(name);
    count++;
  };
  const repeat = async (name: string): Promise<void> => {
    do await locker(name, () => work(name));
    while (performance.now() < end);
  };

  await Promise.all(Array.from({ length: tasks }, (_, task) => repeat(`lock-${task % locks}`)));
  return count;
}

const [system, addresses] = process.argv.slice(2);
const connect = { tenure: connectTenure, etcd: connectEtcd, redis: connectRedis }[system!];
if (!connect) throw new Error(`no library for ${system}; use --systems tenure,etcd,redis`);
const locker = connect(addresses!);

for await (const line of createInterface(process.stdin)) {
  const [tasks, locks, milliseconds] = line.split(" ").map(Number);
  const started = performance.now();
  const count = await countAcquisitions(locker, tasks!, locks!, started + milliseconds!);
  console.log(`${count} ${Math.round((performance.now() - started) * 1e6)}`);
}
process.exit(0);
