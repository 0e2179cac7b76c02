// A worker of `soak polyglot`: node polyglot_worker.mjs SLOTS CONCURRENCY. It records its runs in its working directory.

import { randomBytes } from "node:crypto";
import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "fdn-client";

const RUN_MS = 300; // long enough that a fault interrupts runs
const FAILS_EVERY = 20;
const [slots, concurrency] = process.argv.slice(2).map(Number);
const now = () => Number(process.hrtime.bigint()) / 1e9;

function step(name) {
  let running = 0;
  return async ({ number }, { attempt, signal }) => {
    if (number % FAILS_EVERY === 0 && attempt === 1) throw new Error("a planted failure");
    const run = `${name}/${number} ${randomBytes(6).toString("hex")}`;
    const begunAt = now();
    appendFileSync("begun.txt", `${run} ${++running}\n`);
    try {
      await sleep(RUN_MS, undefined, { signal });
    } finally {
      running -= 1;
    }
    appendFileSync("handled.txt", `${run} ${begunAt} ${now()}\n`);
    return run.split(" ")[1];
  };
}

let client;
while (!client) client = await connect().catch(() => sleep(500));
process.once("SIGTERM", () => client.close());
const options = { slots, retries: 5, backoff: "50ms" };
await client.work("price", step("price"), options);
await client.work("charge", step("charge"), { ...options, concurrency });
