// The TypeScript process of `soak flows`: node peer.mjs ENDPOINT... peer.py describes the commands.

import { AsyncLocalStorage } from "node:async_hooks";
import { existsSync, writeSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "fdn-client";

const SIZES = { s: 10, m: 100_000, l: 6_000_000, t: 6_000_000 };
const PERIOD = 251;
const PATTERN = Buffer.alloc(SIZES.l + PERIOD, Uint8Array.from({ length: PERIOD }, (_, index) => index));
const MARK = 1_000_000;
const IMPATIENT = "3ms";
const PAUSE_MS = 200;

const tenant = new AsyncLocalStorage();
const write = (...words) => writeSync(1, `${words.join(" ").replace(/\s+/g, " ")}\n`);
const isOver = () => existsSync("over");
const expected = (number, size) => PATTERN.subarray(number % PERIOD, (number % PERIOD) + size);
const isIntact = ({ number, size, data }) => Number(expected(number, size).equals(data));

/** Both ends of one flow. `mode` is the handler's kind at the server, and the flow's role at the caller. */
class Flow {
  #memory = Buffer.allocUnsafe(SIZES.l);
  #last = Buffer.alloc(0);

  constructor(name, verb, _buffer, mode, paceMs, letters) {
    Object.assign(this, { name, verb, mode, paceMs: Number(paceMs), letters });
  }

  message(number, size) {
    this.#last = this.#memory.subarray(0, size);
    this.#last.set(expected(number, size));
    return { number, size, data: this.#last };
  }

  spoil() {
    for (const index of [0, this.#last.length >> 1, this.#last.length - 1]) this.#last[index] = 255;
  }

  async *steps() {
    for (const [number, step] of [...this.letters].entries()) {
      if ((this.paceMs || this.mode === "flood") && isOver()) return;
      yield [number, step];
      this.spoil();
      if (this.paceMs) await sleep(this.paceMs);
    }
  }

  async *items() {
    for await (const [number, step] of this.steps()) {
      if (step === "!") throw new Error("a planted error");
      write("sent", this.name, number);
      yield this.message(number, SIZES[step]);
    }
    write("closed", this.name);
  }

  async handle(message, isClean = true, missed = 0) {
    write("got", this.name, message.number, isIntact(message), Number(isClean), missed);
    while ((this.mode === "slow" || this.mode === "hung") && !isOver()) {
      await sleep(PAUSE_MS);
      if (this.mode === "slow") break;
    }
    return message.is_call ? this.message(message.number, message.size) : null;
  }

  async sendOne(number, step) {
    const message = this.message(number, SIZES[step.toLowerCase()]);
    try {
      if ("SMLt".includes(step)) {
        const reply = await client.call(this.name, { ...message, is_call: true }, step === "t" ? { timeout: IMPATIENT } : {});
        write("reply", this.name, number, isIntact(reply) & (reply.number === number));
      } else {
        await client[this.verb](this.name, message);
      }
      write("sent", this.name, number);
    } catch (error) {
      write("failed", this.name, number, error.message);
    }
  }

  async read() {
    try {
      for await (const item of client.stream(this.name)) await this.handle(item);
      write("end", this.name, "whole");
    } catch {
      write("end", this.name, "aborted");
    }
  }
}

const commands = {
  async offer(...words) {
    const flow = new Flow(...words);
    if (flow.verb === "publish") {
      const events = await client.subscribe(flow.name);
      void (async () => {
        for await (const event of events) await flow.handle(event.payload, true, event.missed);
      })();
    } else {
      const handle = (message) => {
        const isClean = tenant.getStore() === undefined;
        tenant.enterWith(flow.name);
        return flow.handle(message, isClean);
      };
      await client.serve(flow.name, flow.verb === "download" ? () => flow.items() : handle, { concurrency: 1 });
    }
    write("ok offer");
  },

  send(...words) {
    const flow = new Flow(...words);
    return tenant.run("a sending task", async () => {
      if (flow.verb === "download") await flow.read();
      else for await (const [number, step] of flow.steps()) await flow.sendOne(number, step);
      write("done", flow.name);
    });
  },

  mark: (name, verb) => new Flow(name, verb).sendOne(MARK, "s"),

  async flush() {
    await client.flush({ timeout: "120s" }).catch((error) => write("told", error.message));
    write("ok flush");
  },
};

const client = await connect({ nodes: process.argv.slice(2), name: "typescript", timeout: "120s" });
let refusedCasts = 0;
client.on("warning", (error) => {
  console.error(error.message);
  if (error.cause?.code === "overloaded") write("counted", ++refusedCasts);
});
write("ready");
for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...words] = line.split(" ");
  void commands[command](...words);
}
process.exit(0);
