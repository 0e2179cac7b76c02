// A program that stops in good order. The first argument is the package's module; ../test_stops.py describes the others.
import { once } from "node:events";
import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const [module, role, name, ...words] = process.argv.slice(2);
const [size, count, pauseMs, timeout] = words.slice(0, 4).map(Number);
const { connect } = await import(module);
const client = await connect({ cluster: "test", nodes: words.slice(4), keyFile: "", timeout });
const say = (line) => writeSync(1, `${line}\n`);
client.on("connect", () => say("moved"));
let command;
const commanded = once(process.stdin, "data").then(([line]) => (command = String(line).trim()));

async function handle([number]) {
  if (pauseMs) await sleep(pauseMs);
  say(number);
}

async function subscribe(options) {
  const subscription = await client.subscribe(name, options);
  (async () => {
    for await (const { payload, missed } of subscription) {
      if (missed) console.error(`missed ${missed}`);
      await handle(payload);
      if (command === "close") break;
    }
  })();
  return subscription;
}

const RECEIVERS = {
  subscribe: () => subscribe({}),
  group: () => subscribe({ queue: name }),
  serve: () => client.serve(name, handle, { concurrency: 1 }),
  work: () => client.work(name, ({ message }) => handle(message)),
  consume: () => client.consume(name, ({ payload }) => handle(payload), { group: name }),
};

const receiver = await RECEIVERS[role]?.();
say("ready");
if (receiver && (await commanded) === "drain") await receiver.drain();
for (let number = 0; !receiver && (count ? number < count : !command); number++) {
  await client[role](name, [number, Buffer.alloc(size)]);
  say(number);
  if (pauseMs) await sleep(pauseMs);
}
if (command === "exit") process.exit();
await client.close({ grace: 0 });
process.exit();
