// The Node application of ../endings.py. It returns at the end of its input, or fails at `crash`.

import { text } from "node:stream/consumers";

const [library, endpoints, kind, name, id] = process.argv.slice(2);
const { Tenure } = await import(library);

async function work() {
  if ((await text(process.stdin)).trim() === "crash") throw new Error("a bug");
}

await using db = new Tenure(endpoints);
if (kind === "election") {
  const stop = new AbortController();
  await db.election(name).run("", { id, signal: stop.signal }, () => work().then(() => stop.abort()));
} else {
  await db.register(name, { id, host: "10.0.0.1", port: 80 }, work);
}
