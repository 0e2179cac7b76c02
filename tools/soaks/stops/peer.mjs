// The TypeScript program of `soak stops`: node peer.mjs NAME HOW ENDPOINT... peer.py describes the commands.

import { writeSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "fdn-client";

const LONG_MS = 1000;
const ITEMS = 10; // of one stream
const REQUESTS = ["call", "download"];
const POSTS = ["cast", "event", "group"];

const [program, how, ...nodes] = process.argv.slice(2);
const write = (...words) => writeSync(1, `${[program, ...words].join(" ").replace(/\s+/g, " ").slice(0, 600)}\n`);

/** Both ends of one flow. */
class Flow {
  isEnding = false;
  /** The subscription, service or worker. */
  handle;
  /** The loop that sends, or that reads the subscription. */
  loop;
  /** The work on the subscription's latest event. */
  current;

  constructor(name, verb, _delivery, ...numbers) {
    const [size, paceMs, count, pauseMs] = numbers.map(Number);
    Object.assign(this, { name, verb, size, paceMs, count, pauseMs });
  }

  message(number) {
    return { number, data: Buffer.alloc(this.size) };
  }

  async take({ number }) {
    if (this.pauseMs >= LONG_MS) write("began", this.name, number);
    if (this.pauseMs) await sleep(this.pauseMs);
    write("got", this.name, number);
    return this.verb === "call" ? this.message(number) : null;
  }

  async *items({ number: first }) {
    for (let number = first; number < first + ITEMS; number++) {
      await sleep(this.paceMs);
      write("sent", this.name, number);
      yield this.message(number);
    }
  }

  async read() {
    for await (const event of this.handle) {
      this.current = this.take(event.payload);
      await this.current;
      this.handle.ack?.(event);
      if (this.isEnding) break;
    }
  }

  async offer() {
    const { name, verb } = this;
    if (verb === "lock") {
      this.loop = this.send();
    } else if (verb === "task") {
      this.handle = await client.work(name, (input) => this.take(input));
    } else if (verb === "durable") {
      this.handle = await client.consume(name, (event) => this.take(event.payload), { group: name });
    } else if (verb === "event" || verb === "group") {
      this.handle = await client.subscribe(name, verb === "group" ? { queue: "workers" } : {});
      this.loop = this.read();
    } else {
      const handler = (input) => (verb === "download" ? this.items(input) : this.take(input));
      this.handle = await client.serve(name, handler, { concurrency: 1 });
    }
    write("offered", name);
  }

  async send() {
    const step = this.verb === "download" ? ITEMS : 1;
    for (let number = 0; this.count ? number < this.count : !this.isEnding; number += step) {
      await this.sendOne(number).catch((error) => write("failed", this.name, number, error.code, error.message));
      if (this.paceMs) await sleep(this.paceMs);
    }
    write("done", this.name);
  }

  async sendOne(number) {
    const { name, verb } = this;
    if (verb === "download") {
      for await (const item of client.stream(name, this.message(number))) write("got", name, item.number);
      return;
    }
    if (verb === "lock") {
      const lock = await client.lock(name, { ttl: "120s", timeout: "20s" });
      write("sent", name, lock.token);
      await sleep(this.paceMs / 2);
      write("got", name, lock.token);
      return lock.release();
    }
    if (verb === "call") write("answered", name, (await client.call(name, this.message(number))).number);
    else if (verb === "cast") await client.cast(name, this.message(number));
    else if (verb === "task") await client.submit(name, this.message(number));
    else await client.publish(name, this.message(number), { durable: verb === "durable" });
    write("sent", name, number);
  }
}

const running = [];
const last = [];

async function finish(isChosen) {
  const chosen = running.filter(isChosen);
  for (const flow of chosen) flow.isEnding = true;
  await Promise.all(chosen.map((flow) => (flow.handle ? flow.current : flow.loop)));
}

async function drain({ handle, loop }) {
  await (handle.drain ? handle.drain() : handle.stop());
  await loop;
}

async function stop() {
  await finish((flow) => !flow.handle && !POSTS.includes(flow.verb));
  await Promise.all(running.filter((it) => it.handle && (how === "drain" || REQUESTS.includes(it.verb))).map(drain));
  await finish(() => true);
  for (const flow of last) await flow.send();
  await (how === "with" ? client[Symbol.asyncDispose]() : client.close());
  process.stdin.destroy(); // nothing else may keep the process alive
}

async function obey(command, ...words) {
  if (command === "stop") return stop();
  if (command === "end") return void finish(() => true);
  const flow = new Flow(...words);
  (command === "last" ? last : running).push(flow);
  if (command === "send") flow.loop = flow.send();
  if (command === "offer") await flow.offer();
}

const client = await connect({ nodes, name: program, timeout: "20s" });
client.on("warning", (error) => console.error(error.message));
process.once(how === "ctrl_c" ? "SIGINT" : "SIGTERM", stop);
write("ready");
let obeyed = Promise.resolve();
createInterface({ input: process.stdin }).on("line", (line) => {
  obeyed = obeyed.then(() => obey(...line.split(" ")));
});
