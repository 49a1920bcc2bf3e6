#!/usr/bin/env node
// The web service that clients/conformance/restarts deploys. It ends as the README says.

import { setTimeout as sleep } from "node:timers/promises";

import { Controller, Global, HttpCode, Injectable, Module, Param, Post } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { type Registration, Tenure } from "tenure-client";

const SERVICE = process.env.SERVICE!;
const PORT = Number(process.env.PORT);

@Injectable()
class TenureService extends Tenure {}

@Module({ providers: [TenureService], exports: [TenureService] })
class Coordination {}

/** Finishes its running jobs in the last hook, as a worker of BullMQ does. */
@Injectable()
class Worker {
  readonly jobs: Promise<void>[] = [];

  async onApplicationShutdown(): Promise<void> {
    await Promise.all(this.jobs);
  }
}

@Controller()
class Orders {
  constructor(
    private readonly db: TenureService,
    private readonly worker: Worker,
  ) {}

  @Post("tasks/:id")
  @HttpCode(202)
  placeLater(@Param("id") id: string): void {
    // Outlasts the open port.
    this.worker.jobs.push(sleep(3000).then(() => this.place(id)));
  }

  @Post("orders/:id")
  @HttpCode(200)
  async place(@Param("id") id: string): Promise<void> {
    // A shutdown can begin between the request and its lock.
    await sleep(100);
    await this.db.locks.request(`${SERVICE}/orders/${id}`, (lock) =>
      lock.kv.put(`${SERVICE}/done/${id}`, ""),
    );
  }
}

// NestJS calls the hooks of a global module last.
@Global()
@Module({ providers: [Worker], exports: [Worker] })
class Queues {}

@Module({ imports: [Coordination, Queues], controllers: [Orders] })
class Application {}

const app = await NestFactory.create(Application, { logger: ["error"] });
const db = app.get(TenureService);
const leaving = new AbortController(); // pass its signal to elections
let instance: Registration | undefined;

const stop = async () => {
  if (leaving.signal.aborted) return;

  // 1. Leave while the port is open, and serve until callers have noticed.
  leaving.abort();
  await instance?.leave();

  await app.close(); // 2. Finish the requests, and the running jobs of queues.
  await db.shutdown({ graceMs: 20_000 }); // 3. Only now are locks refused.
  process.exit();
};
process.on("SIGTERM", stop).on("SIGINT", stop);

await app.listen(PORT, "127.0.0.1");
instance = await db.register(SERVICE, { host: "127.0.0.1", port: PORT });
