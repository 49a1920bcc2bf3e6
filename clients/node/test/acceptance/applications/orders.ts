#!/usr/bin/env node
// The web service that clients/conformance/restarts deploys. It ends as the README says.

import { setTimeout as sleep } from "node:timers/promises";

import { Controller, HttpCode, Injectable, Module, Param, Post } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { type Registration, Tenure } from "tenure-client";

const SERVICE = process.env.SERVICE!;
const PORT = Number(process.env.PORT);

@Injectable()
class TenureService extends Tenure {
  readonly leaving = new AbortController(); // pass its signal to elections
  instance?: Registration;

  // 1. Leave while the port is open. 2. NestJS then closes it, and finishes the requests.
  async beforeApplicationShutdown(): Promise<void> {
    this.leaving.abort();
    await this.instance?.deregister();
    await sleep(2000); // until callers have noticed
  }

  // 3. Only now are locks refused.
  onApplicationShutdown(): Promise<void> {
    return this.shutdown({ graceMs: 20_000 });
  }
}

@Controller("orders")
class Orders {
  constructor(private readonly db: TenureService) {}

  @Post(":id")
  @HttpCode(200)
  async place(@Param("id") id: string): Promise<void> {
    // A shutdown can begin between the request and its lock.
    await sleep(100);
    await this.db.locks.request(`${SERVICE}/orders/${id}`, (lock) =>
      lock.kv.put(`${SERVICE}/done/${id}`, ""),
    );
  }
}

@Module({ controllers: [Orders], providers: [TenureService] })
class Application {}

const app = await NestFactory.create(Application, { logger: ["error"] });
await app.enableShutdownHooks().listen(PORT, "127.0.0.1");
const db = app.get(TenureService);
db.instance = await db.register(SERVICE, { host: "127.0.0.1", port: PORT });
