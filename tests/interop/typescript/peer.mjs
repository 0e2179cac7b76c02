// Drives the TypeScript package for the conformance script. The commands are described in ../README.md.

import { createInterface } from "node:readline";
import { connect } from "fdn-client";
import { decode, encode } from "./node_modules/fdn-client/dist/values.js";

const hex = (bytes) => Buffer.from(bytes).toString("hex");
const say = (line) => process.stdout.write(`${hex(encode(line))}\n`);
const described = ({ id, name }) => ({ node: id, name });
const aborters = new Map();
let client;

function sample(name) {
  const cycle = [];
  cycle.push(cycle);
  return { fraction: 0.75, huge: 2n ** 64n, negative: -(2n ** 63n) - 1n, cycle }[name] ?? new WeakMap();
}

const COMMANDS = {
  async connect({ endpoints, cluster, name, keys }) {
    await client?.close();
    const curve = keys && { name, public: hex(keys.public), secret: hex(keys.secret), nodes: hex(keys.nodes).match(/.{64}/g) };
    client = await connect({ nodes: endpoints, cluster, name, keys: curve, keyFile: "", discover: false });
    client.on("connect", (node) => say({ connected: described(node) }));
    client.on("disconnect", ({ message }) => say({ lost: message }));
    say({ connected: described(client.node) });
    return described(client.node);
  },
  call: ({ to, body, channel, timeout_ms: timeout }, signal) =>
    channel === "coordination" ? client.system(to, body, { timeout, signal }) : client.call(to, body, { timeout, signal }),
  async stream({ id, to, body }, signal) {
    for await (const item of client.stream(to, body, { signal })) say({ re: id, item });
    return "end";
  },
  cancel: ({ of }) => aborters.get(of).abort(),
  cast: ({ to, body }) => client.cast(to, body),
  publish: ({ to, body }) => client.publish(to, body),
  async subscribe({ id, to, queue }) {
    const subscription = await client.subscribe(to, { queue });
    (async () => {
      for await (const { subject, payload } of subscription) say({ re: id, event: payload, to: subject });
    })();
    return subscription.unconfirmed;
  },
  async serve({ to, pattern, as }) {
    const [, kind, name] = /^fdn\.(task|durable)\.(.*)/.exec(to) ?? [];
    const echo = ({ first, ...kwargs }, { id, attempt }) => ({ id, attempt, args: [first], kwargs });
    if (kind === "task") await client.work(name, echo, { parameters: ["first"] });
    else if (kind === "durable") await client.consume(pattern, () => {}, { group: name });
    else await client.serve(to, as === "sample" ? sample : (body) => body);
  },
  async result({ to, body }) {
    return (await client.submit(to, body)).result();
  },
  nothing: () => null,
  bye: () => client.close(),
};

const lines = createInterface({ input: process.stdin });
lines.on("close", () => client?.close());
lines.on("line", async (line) => {
  const command = decode(Buffer.from(line, "hex"));
  aborters.set(command.id, new AbortController());
  try {
    say({ re: command.id, ok: (await COMMANDS[command.do](command, aborters.get(command.id).signal)) ?? null });
  } catch ({ code, message, hint }) {
    say({ re: command.id, error: { code, message, hint } });
  }
  if (command.do === "bye") process.stdin.destroy(); // the program must now end by itself
});
