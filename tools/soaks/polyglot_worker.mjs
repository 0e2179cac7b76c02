// A worker of `soak polyglot`: node polyglot_worker.mjs SLOTS CONCURRENCY. It records its runs in its working directory.

import { randomBytes } from "node:crypto";
import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "fdn-client";

const RUN_MS = 300; // long enough that a fault interrupts runs
const BLOCKED_MS = 9000; // longer than the timeout
const FAILS_EVERY = 20;
const [slots, concurrency] = process.argv.slice(2).map(Number);
const now = () => Number(process.hrtime.bigint()) / 1e9;

function step(name) {
  let running = 0;
  return async ({ number }, { attempt, signal }) => {
    appendFileSync("attempts.txt", `${name}/${number} ${attempt}\n`);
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

process.on("SIGUSR2", () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, BLOCKED_MS));
let client;
while (!client) client = await connect().catch((error) => sleep(500, console.error(error.message)));
process.once("SIGTERM", () => client.close());
const options = { slots, retries: 5, backoff: "50ms", timeout: "6s" };
await client.work("price", step("price"), options);
await client.work("charge", step("charge"), { ...options, concurrency });
appendFileSync("ready.txt", `${process.pid}\n`);
