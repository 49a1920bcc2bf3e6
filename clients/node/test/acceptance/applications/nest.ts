// A NestJS application with a scheduled job that outlasts the TTL. It appends its events to a log.

import { appendFileSync, openSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Injectable, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { Interval, ScheduleModule } from "@nestjs/schedule";
import { ClosedError, Tenure } from "tenure-client";

const TTL_MS = 3000;

// Opening it for each line would recreate it while the test removes the folder.
const events = openSync("events", "a");

function log(kind: string, value: unknown): void {
  appendFileSync(events, `${process.pid} ${kind} ${String(value)}\n`);
}

@Injectable()
class TenureService extends Tenure {
  constructor() {
    super(undefined, { ttlMs: TTL_MS });
  }
}

@Injectable()
class Billing {
  #isBusy = false;

  constructor(private readonly db: TenureService) {}

  @Interval(200)
  async bill(): Promise<void> {
    if (this.#isBusy) return;
    this.#isBusy = true;

    try {
      // All instances ask for the same slot, so they repeat a run that is not recorded as a success.
      const slot = Number((await this.db.kv.get("slot"))?.value);
      await this.db.locks.once("bills", { slot: new Date(slot), retry: true }, async (lock) => {
        log("start", slot);
        await sleep(TTL_MS * 1.5);
        await lock.kv.put("billed", String(slot));
        log("end", slot);
      });
    } catch (error) {
      if (!(error instanceof ClosedError)) log("error", error);
    } finally {
      this.#isBusy = false;
    }
  }
}

@Module({ imports: [ScheduleModule.forRoot()], providers: [TenureService, Billing] })
class Application {}

const app = await NestFactory.createApplicationContext(Application, { logger: ["error"] });
const db = app.get(TenureService);
process.once("SIGTERM", async () => {
  log("closing", "");
  await app.close();
  await db.shutdown({ graceMs: 25_000 });
  process.exit();
});
log("ready", "");
