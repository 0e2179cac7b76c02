// The contract's program for the TypeScript package, whose module is the first argument. stage.py describes its commands.
import { read, readSync, writeSync } from "node:fs";
import { promisify } from "node:util";

const [module, timeoutMs, ...nodes] = process.argv.slice(2);
const { connect } = await import(module);
const limit = (milliseconds) => (Number(milliseconds) ? { timeout: Number(milliseconds) } : {});
const say = (line) => writeSync(1, `${line}\n`);
const input = Buffer.alloc(4096);
let client, begun, lock;
let connections = 1;

function codeOf(error) {
  writeSync(2, `${error.message}\n`);
  return error.code;
}

const VERBS = {
  call: (name, number, options) => client.call(name, number, options),
  float: (name, number) => client.call(name, number),
  begin: (name, number, options) => void (begun = client.call(name, number, options).catch(codeOf)),
  finish: () => begun,
  async stream(name, number, options) {
    let count = 0;
    for await (const _ of client.stream(name, number, options)) count++;
    return count;
  },
  publish: (name, number) => client.publish(name, number),
  async flood(name, number) {
    for (let count = 0; count < 1000; count++) await client.cast(name, Buffer.alloc(number));
  },
  flush: () => client.flush(),
  relay: async (name) => void (await client.serve(name, () => client.call("tenant", 0))),
  lock: async (name, number) => void (lock = await client.lock(name, { ttl: `${number}s` })),
  held: () => (lock.signal.aborted ? "no" : "yes"),
  release: () => lock.release(),
  async add(name, number) {
    while (--number) await client.kv.add(name, 1, limit(timeoutMs));
    return client.kv.add(name, 1, limit(timeoutMs));
  },
  connections: () => connections,
  block() {
    say("ok");
    readSync(0, input);
  },
};

for (let size; (size = (await promisify(read)(0, input, 0, input.length, null)).bytesRead); ) {
  for (const command of input.toString("utf8", 0, size).trim().split(";")) {
    const [verb, name, number, milliseconds] = command.split(" ");
    try {
      client ??= (await connect({ nodes, ...limit(timeoutMs) })).on("connect", () => connections++).on("warning", codeOf);
      say((await VERBS[verb](name, Number(number), limit(milliseconds))) ?? "ok");
    } catch (error) {
      say(codeOf(error));
    }
  }
}
await client?.close();
