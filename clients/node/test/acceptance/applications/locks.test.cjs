// An application's tests, for Jest without any configuration.

const { LostError } = require("tenure-client");
const { TestServer } = require("tenure-client/testing");

let server;
beforeAll(async () => (server = await TestServer.start()), 60_000);
afterAll(() => server.close(), 60_000);
afterEach(() => jest.useRealTimers());

test.each(["useRealTimers", "useFakeTimers"])(
  "a broken lock fails its request after %s",
  async (timers) => {
    jest[timers]();
    const request = server.client().locks.request("a", () => server.breakLock("a"));
    await expect(request).rejects.toThrow(LostError);
  },
  60_000,
);

test("a break reaches a client from reloaded modules", async () => {
  jest.resetModules();
  const db = new (require("tenure-client").Tenure)(server.endpoint, { ttlMs: 600_000 });
  const lock = await db.locks.acquire("b");

  await server.breakLock("b");
  expect(await lock.release()).toBe(false);
  await db.close();
}, 60_000);
