// Submits a task and reads its result, by section 4.22 of the specification.
// As a program: node tasks.js ENDPOINT CLUSTER NAME [JSON ARGUMENT]...

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

import { Client } from "./fdn.js";

const WAIT_S = 20;
const TRIES = 20;
const PASSING = ["unreachable", "deadline_exceeded", "no_quorum"];

/** Repeat a request through a failover. Both requests are idempotent. */
async function ask(client, to, body, timeoutMs) {
  for (let left = TRIES; ; left--) {
    try {
      return await client.call(to, body, { channel: "coordination", timeoutMs });
    } catch (error) {
      if (left === 1 || !PASSING.includes(error.code)) throw error;
      await sleep(250);
    }
  }
}

/** Store a task, and resolve to its id. `options` may have `id`, `kwargs`, `after_s`, `at` and `priority`. */
export async function submit(client, name, args = [], options = {}) {
  const [id] = await ask(client, "fdn.task.submit", { name, tasks: [{ id: randomUUID(), args, ...options }] }, 10_000);
  return id;
}

/** Wait for a task's end. Resolves to its result, and rejects if it has failed or was cancelled. */
export async function result(client, name, id) {
  for (;;) {
    const task = await ask(client, "fdn.task.get", { name, id, wait_s: WAIT_S }, (WAIT_S + 10) * 1000);
    if (task.state === "failed" || task.state === "cancelled") throw new Error(`${name} ${task.state}: ${task.error}`);
    if (task.state !== "succeeded") continue;
    if (task.result === null && task.result_bytes > 1) throw new Error(`the result of ${name} needs fdn.task.read`);
    return task.result;
  }
}

if (import.meta.url === pathToFileURL(process.argv[1] ?? "").href) {
  const [endpoint, cluster, name, ...args] = process.argv.slice(2);
  const client = await Client.connect([endpoint], { cluster });
  try {
    const id = await submit(
      client,
      name,
      args.map((text) => JSON.parse(text)),
    );
    console.log(JSON.stringify(await result(client, name, id)));
  } catch (error) {
    console.error(error.message);
    process.exitCode = 1;
  } finally {
    await client.close();
  }
}
