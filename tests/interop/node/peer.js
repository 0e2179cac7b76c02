// Does what it is told on standard input, and says what happened on standard output: a map a line, in MessagePack, in
// hexadecimal digits. The commands are described in ../README.md; ../c/peer.c has the same.

import { createInterface } from "node:readline";

import { Client, FdnError } from "./fdn.js";
import { Reader, encode } from "./msgpack.js";
import { decodeBatch, encodeBatch } from "./wire.js";

const say = (line) => process.stdout.write(`${Buffer.from(encode(line)).toString("hex")}\n`);

let client = null;
const under_way = new Map(); // command id to { aborter, more, id }

/** What `serve` can be told to do. Streams are async generators. */
const HANDLERS = {
  echo: (body) => body,
  note: (body) => say({ noted: body }),
  sample: (name) => {
    const cycle = [];
    cycle.push(cycle);
    return { fraction: 0.75, huge: 2n ** 64n, negative: -(2n ** 63n) - 1n, cycle }[name] ?? new WeakMap();
  },
  fail: (body) => {
    throw new FdnError({ code: "out_of_stock", message: `no ${body} left`, hint: "order some" });
  },
  headers: (body, call) => ({ headers: call.headers, origin: call.origin, deadline_ms: call.deadlineMs }),
  /** Answers when the caller has given up, and then nobody hears it. */
  forever: (body, call) =>
    new Promise((resolve) => {
      call.signal.addEventListener("abort", () => resolve(say({ cancelled: call.name })));
    }),
  async *count(n, call) {
    let sent = 0;
    try {
      for (; sent < n; sent++) yield sent;
    } finally {
      say({ produced: sent, stopped: sent < n || call.signal.aborted });
    }
  },
  async *break(n) {
    for (let i = 0; i < n; i++) yield i;
    throw new FdnError({ code: "out_of_stock", message: `only ${n} left` });
  },
  async sum(body, call) {
    let total = body;
    for await (const item of call.items) total += item;
    return total;
  },
  async *double(body, call) {
    for await (const item of call.items) yield 2 * item;
  },
};
const TAKE_STREAMS = new Set(["sum", "double"]);

const COMMANDS = {
  decode({ frame }) {
    try {
      const [envelopes, malformed] = decodeBatch(frame);
      const fields = envelopes.map(({ kind, to, id, deadlineMs, meta, body }) => [kind, to, id, deadlineMs, meta, body]);
      return [fields, malformed, encodeBatch(envelopes)];
    } catch (error) {
      return error.code;
    }
  },
  async connect({ endpoints, cluster, name, keys }) {
    await client?.close();
    client = new Client(endpoints, { cluster, name, keys: keys && keysOf(keys) });
    client.on("connected", ({ node, name }) => say({ connected: { node, name } }));
    client.on("lost", ({ message }) => say({ lost: message }));
    client.on("withdrawn", ({ id, error }) => say({ withdrawn: id, error: FdnError.body(error) }));
    client.session = client.dialAny();
    const { identity } = await client.session;
    return { node: identity.node, name: identity.name };
  },
  call: ({ to, body, signal, ...options }) => client.call(to, body, { signal, ...optionsOf(options) }),
  cast: ({ to, body, ...options }) => client.cast(to, body, optionsOf(options)),
  publish: ({ to, body, ...options }) => client.publish(to, body, optionsOf(options)),
  flush: () => client.flush(),
  async stream({ id, to, body, window, read: count = Infinity, signal, ...options }) {
    const items = client.stream(to, body, { signal, ...(window && { window }), ...optionsOf(options) });
    for (let left = count; ; ) {
      if (left === 0) {
        say({ re: id, read: count });
        left = count = await new Promise((resolve) => {
          under_way.get(id).more = resolve;
          signal.addEventListener("abort", () => resolve(1)); // and the next read tells
        });
        if (left === 0) return items.return().then(() => "left");
      }
      const { done, value } = await items.next();
      if (done) return "end";
      say({ re: id, item: value });
      left -= 1;
    }
  },
  read: ({ of, count }) => under_way.get(of).more(count),
  cancel: ({ of }) => under_way.get(of).aborter.abort(),
  async subscribe({ id, to, queue, timeout_ms: timeoutMs }) {
    const heard = ({ subject, body, ...rest }) => say({ re: id, event: body, to: subject, ...rest });
    const subscription = await client.subscribe(to, heard, { queue, timeoutMs });
    under_way.get(id).id = subscription.id;
    return subscription.unaware;
  },
  async serve({ id, to, as, ...options }) {
    const { version, capabilities, concurrency, pattern } = options;
    const takesStream = TAKE_STREAMS.has(as);
    const service = await client.serve(to, HANDLERS[as], { takesStream, version, capabilities, concurrency, pattern });
    under_way.get(id).id = service.id;
    return null;
  },
  withdraw: ({ of }) => client.withdraw(under_way.get(of).id),
  /** Stop reading a channel, as a program does that is busy; `hear` goes on. */
  async deaf({ channel }) {
    const link = await (await client.session).link(channel);
    link.listening = new Promise((resolve) => (link.hear = resolve));
  },
  async hear({ channel }) {
    const link = await (await client.session).link(channel);
    link.hear();
  },
  nothing: () => null, // whoever hears the answer has heard all before it
  bye: () => client.close(),
};

const hex = (bytes) => Buffer.from(bytes).toString("hex");
const keysOf = (keys) => ({ public: hex(keys.public), secret: hex(keys.secret), nodes: hex(keys.nodes).match(/.{64}/g) });

const optionsOf = ({ headers, items, timeout_ms: timeoutMs, channel }) => ({
  ...(channel && { channel }),
  ...(headers && { headers }),
  ...(items && { items }),
  ...(timeoutMs && { timeoutMs }),
});

async function obey(line) {
  const command = new Reader(Uint8Array.from(Buffer.from(line, "hex"))).value();
  const { id, do: verb } = command;
  const aborter = new AbortController();
  under_way.set(id, { aborter });
  try {
    const ok = await COMMANDS[verb]({ ...command, signal: aborter.signal });
    say({ re: id, ok: ok ?? null });
  } catch (error) {
    say({ re: id, error: FdnError.body(error), ...(error.code === undefined && { stack: error.stack }) });
  }
  if (verb === "bye") process.exit(0);
}

createInterface({ input: process.stdin })
  .on("line", obey)
  .on("close", () => process.exit(0));
