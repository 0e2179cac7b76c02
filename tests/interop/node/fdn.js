// A client of fdn: calls and is called, streams, publishes and subscribes, and finds another node when its own is lost.
//
//   const client = await Client.connect(["tcp://127.0.0.1:7400"]);
//   await client.call("math.add", { a: 2, b: 3 });
//   for await (const item of client.stream("log.tail", { lines: 10 })) console.log(item);
//   await client.subscribe("orders.>", (event) => console.log(event.subject, event.body));
//   await client.serve("text.upper", (body) => body.toUpperCase());

import { randomBytes, randomInt } from "node:crypto";
import { EventEmitter } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { FdnError, cancelled, deadlineExceeded } from "./errors.js";
import { Inflow, Outflow } from "./flow.js";
import { Handover } from "./handover.js";
import { Link } from "./link.js";
import { Posts, STALL_MS } from "./posts.js";
import { Kind, Meta } from "./wire.js";

export { FdnError };

const CALL_MS = 5000;
const STREAM_MS = 365 * 24 * 3600 * 1000; // what has no end in sight is written as a year
const TIMER_MS_MAX = 2 ** 31 - 1;
const WINDOW = [256, 1 << 20]; // items and bytes
const UNLIMITED = [Infinity, Infinity];
const REDIAL_MS = [50, 1000]; // first and longest pause between rounds
const RESUBSCRIBE_MS = 1000;
const Z85 = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#";

/** Emits "connected" (the node's identity) and "lost" (the error). */
export class Client extends EventEmitter {
  /** Dial the first of these that answers. Rejects with what the last of them said. */
  static async connect(endpoints, options = {}) {
    const client = new Client(endpoints, options);
    client.session = client.dialAny();
    await client.session;
    return client;
  }

  constructor(endpoints, { cluster = "fdn", name = "node-js", keys } = {}) {
    super();
    this.endpoints = [...endpoints];
    this.cluster = cluster;
    this.identity = { node: `${name}-${randomBytes(8).toString("hex")}`, name };
    this.keys = keys;
    this.lastId = randomInt(2 ** 47); // a late answer to an earlier life meets nobody
    this.session = null; // a promise; while it is pending, what is sent waits
    this.registrations = new Map(); // by id: subscriptions and services, made again at each new node
    this.posts = new Posts(this);
    this.handover = new Handover(this);
    this.lastReport = null;
    this.closed = false;
  }

  /**
   * Call `service.method`, or a plain function.
   *
   * @param options timeoutMs, headers, items (an iterable: the request stream), signal (an AbortSignal), channel
   */
  async call(to, body = null, options = {}) {
    const call = await this.begin(to, body, { timeoutMs: CALL_MS, ...options });
    try {
      const { done, value } = await call.reply.next();
      if (call.streamed) {
        throw new FdnError({ code: "bad_request", message: `${to} answers with a stream; use stream()` });
      }
      return done ? null : value;
    } finally {
      call.finish();
    }
  }

  /** The streamed reply, as an async generator. Leaving the loop early stops the far side. `window`: items, bytes. */
  async *stream(to, body = null, options = {}) {
    const call = await this.begin(to, body, { timeoutMs: STREAM_MS, window: WINDOW, ...options });
    try {
      yield* { [Symbol.asyncIterator]: () => call.reply };
    } finally {
      call.finish();
    }
  }

  /** Like a call that nobody answers. Resolves once it is handed to ZeroMQ. */
  async cast(to, body = null, { headers, ...others } = {}) {
    refuse(others);
    await this.posts.send("data", { kind: Kind.CAST, to, meta: metaOf({ headers }), body });
  }

  /** At most once: resolves when the event is handed to ZeroMQ. The package fdn-client has `id` and `durable`. */
  async publish(subject, body = null, { headers, ...others } = {}) {
    refuse(others);
    await this.posts.send("events", { kind: Kind.EVENT, to: subject, meta: metaOf({ headers }), body });
  }

  /** Resolves when the node has all earlier casts and events. Rejects if a message since the last flush may be lost. */
  async flush() {
    await this.posts.flush();
  }

  /**
   * Hear the events of a pattern: `onEvent({ subject, body, origin, missed, headers })`.
   *
   * Resolves to { id, unaware }: the names of members that do not know yet, and publish past us so far.
   */
  async subscribe(pattern, onEvent, { queue = "", timeoutMs = CALL_MS, ...others } = {}) {
    refuse(others);
    const body = { queue, timeout_ms: timeoutMs };
    const [id, unaware] = await this.register({ channel: "events", to: pattern, body, onEvent });
    return { id, unaware };
  }

  /**
   * Serve a name. `handler(body, call)` returns the result or a promise of it, or is an async generator: a streamed
   * reply. `call` has name, headers, origin, deadlineMs, signal (aborted when nobody waits any more) and, if the
   * options say `takesStream`, items: the request stream. Resolves to { id }.
   *
   * @param options takesStream, version, capabilities, concurrency
   */
  async serve(name, handler, { takesStream = false, ...body } = {}) {
    const [id] = await this.register({ channel: "data", to: name, body, handler, takesStream });
    return { id };
  }

  /** End a subscription or a service. */
  async withdraw(id) {
    const registration = this.registrations.get(id);
    this.handover.former?.offered.get(id)?.send({ kind: Kind.UNSUBSCRIBE, id });
    if (this.registrations.delete(id)) await this.send(registration.channel, { kind: Kind.UNSUBSCRIBE, id });
  }

  /** Flushes, and says BYE. Rejects if the node does not confirm the remaining casts and events. */
  async close(reason = "done") {
    this.posts.loss = null; // an earlier loss is on standard error already
    try {
      await this.flush();
    } finally {
      this.closed = true;
      const session = await this.session.catch(() => null);
      await this.handover.former?.goodbye(reason);
      await session?.goodbye(reason);
    }
  }

  // --- inside ---------------------------------------------------------------------------------------------------

  report(line) {
    if (line !== this.lastReport) console.error(`fdn: ${line}`);
    this.lastReport = line;
  }

  newId() {
    return ++this.lastId;
  }

  async send(channel, envelope, options) {
    const link = await (await this.session).link(channel);
    return link.send(envelope, options);
  }

  /** Send a CALL, or a SUBSCRIBE, which is answered like one. */
  async begin(to, body, options, kind = Kind.CALL, id = this.newId()) {
    const { timeoutMs, headers, items, signal, window, channel = "data", ...others } = options;
    refuse(others);
    const deadlineAt = performance.now() + timeoutMs;
    const call = new Call(id, to);
    call.limit(timeoutMs, signal);
    try {
      const session = await Promise.race([this.session, call.broken]);
      const link = await Promise.race([session.link(channel), call.broken]);
      call.start(session, link, { kind, body, deadlineAt, window, meta: metaOf({ headers, window, items }) }, items);
      return call;
    } catch (error) {
      call.finish();
      throw error;
    }
  }

  async register({ channel, to, body, ...rest }) {
    const id = this.newId();
    const registration = { channel, to, body, ...rest };
    this.registrations.set(id, registration);
    try {
      const answer = await this.sendSubscribe(id, 2 * CALL_MS);
      registration.isAccepted = true;
      return [id, answer];
    } catch (error) {
      this.registrations.delete(id);
      throw error;
    }
  }

  /** A node may refuse for a while: it lacks a quorum, or still holds this client's earlier registration. */
  async subscribeAgain(id, session) {
    await this.handover.beforeSubscribe(id);
    while (!session.over && this.registrations.has(id)) {
      const { to } = this.registrations.get(id);
      try {
        return await this.sendSubscribe(id, STREAM_MS);
      } catch (error) {
        if (error.code === "denied") return session.onError(id, error);
        if (!session.over) this.report(`${to}: ${error.message}`);
      }
      await sleep(RESUBSCRIBE_MS, null, { ref: false });
    }
  }

  async sendSubscribe(id, timeoutMs) {
    const { channel, to, body } = this.registrations.get(id);
    const options = channel === "events" && this.handover.former?.offered.has(id) ? { ...body, moved: true } : body;
    const call = await this.begin(to, options, { channel, timeoutMs }, Kind.SUBSCRIBE, id);
    try {
      return (await call.reply.next()).value;
    } finally {
      call.finish();
    }
  }

  /** One round. Whoever refused us for good is not asked again in it. */
  async dialAny(endpoints = this.endpoints) {
    let failure;
    // Which node listens at an address is not known beforehand, so neither is its key.
    const ways = endpoints.flatMap((endpoint) => (this.keys?.nodes ?? [null]).map((key) => [endpoint, key]));
    for (const [endpoint, key] of ways) {
      try {
        const session = await Session.open(this, endpoint, key);
        this.emit("connected", session.identity);
        return session;
      } catch (error) {
        failure = error;
      }
    }
    throw failure;
  }

  onLost(error) {
    if (this.closed) return;
    this.emit("lost", error);
    this.endpoints.push(this.endpoints.shift()); // the next node first
    this.session = this.redial();
    this.session.catch(() => {});
  }

  restore(session) {
    this.lastReport = null;
    // A new registration still has its own SUBSCRIBE waiting for this session.
    for (const [id, { isAccepted }] of this.registrations) if (isAccepted) this.subscribeAgain(id, session);
  }

  async redial() {
    let [pause, longest] = REDIAL_MS;
    while (!this.closed) {
      try {
        const session = await this.dialAny();
        this.restore(session);
        return session;
      } catch {
        // Many clients lose a node at the same moment; they do not come back at the same moment.
        await new Promise((resolve) => setTimeout(resolve, pause * (0.5 + Math.random() / 2)));
        pause = Math.min(2 * pause, longest);
      }
    }
    throw new FdnError({ code: "unreachable", message: "the client is closed" });
  }
}

/** A key as the socket wants it, from hexadecimal digits. */
const z85 = (hex) =>
  hex.match(/.{8}/g).map((part) => [4, 3, 2, 1, 0].map((power) => Z85[Math.floor(parseInt(part, 16) / 85 ** power) % 85]).join("")).join("");

/** Throw for the options that this client does not implement, so that no caller relies on one. */
function refuse(options) {
  const names = Object.keys(options).join(", ");
  if (!names) return;
  const hint = "check the spelling, or use the package fdn-client";
  throw new FdnError({ code: "bad_request", message: `this client has no option ${names}`, hint });
}

function metaOf({ headers, window, items }) {
  const meta = new Map();
  if (headers) meta.set(Meta.HEADERS, headers);
  if (window) meta.set(Meta.WINDOW, window);
  if (items) meta.set(Meta.REQUEST_STREAM, true);
  return meta.size > 0 ? meta : null;
}

/** The connections to one node, and what is under way on them. When one is lost, so are all. */
class Session {
  static async open(client, endpoint, nodeKey) {
    const session = new Session(client, nodeKey);
    const link = await session.dial(endpoint, "coordination");
    session.endpoint = endpoint;
    session.identity = link.welcome.identity;
    return session;
  }

  constructor(client, nodeKey) {
    this.client = client;
    this.curve = nodeKey && {
      curveServerKey: z85(nodeKey),
      curvePublicKey: z85(client.keys.public),
      curveSecretKey: z85(client.keys.secret),
    };
    this.links = new Map(); // channel to promise
    this.calls = new Map(); // ours, by channel and id
    this.served = new Map(); // the node's, by id
    this.offered = new Map(); // by id: the connection of each SUBSCRIBE that the node has accepted, and has not ended
    this.over = false;
  }

  link(channel) {
    return this.links.get(channel) ?? this.dial(this.identity.endpoints[channel], channel);
  }

  dial(endpoint, channel) {
    const events = {
      onEnvelope: (link, envelope) => this.onEnvelope(link, envelope),
      onLost: (error) => this.end(error),
    };
    const { cluster, identity } = this.client;
    const link = Link.dial(endpoint, channel, { cluster, identity, curve: this.curve }, events);
    this.links.set(channel, link);
    if (channel !== "coordination") link.catch((error) => this.end(error));
    return link;
  }

  async ping(link, body = null) {
    if (this.over) throw new FdnError({ code: "unreachable", message: "the connection was closed" });
    const call = new Call(this.client.newId(), "fdn.node.ping");
    call.limit(STALL_MS);
    call.start(this, link, { kind: Kind.CALL, body, deadlineAt: performance.now() + STALL_MS });
    return (await call.reply.next()).value;
  }

  async goodbye(reason) {
    // Coordination is last, because its end fails a worker's open runs.
    for (const promise of [...this.links.values()].reverse()) {
      const link = await promise.catch(() => null);
      await link?.goodbye(reason);
    }
    this.end(new FdnError({ code: "unreachable", message: "the client is closed" }));
  }

  end(error) {
    if (this.over) return;
    this.over = true;
    for (const link of this.links.values()) link.then((it) => it.close(), () => {});
    this.client.posts.onLost(this, error);
    for (const call of this.calls.values()) call.fail(error);
    for (const served of this.served.values()) served.stop();
    this.offered.clear();
    if (this.client.handover.former !== this) this.client.onLost(error);
  }

  onEnvelope(link, envelope) {
    if (!this.client.handover.takes(this, link, envelope)) this.dispatch(link, envelope);
  }

  dispatch(link, envelope) {
    const { kind, to, id, body, meta, bodySize } = envelope;
    const call = this.calls.get(`${link.channel} ${id}`);
    const served = this.served.get(id);
    switch (kind) {
      case Kind.CALL:
      case Kind.CAST:
        return this.onCall(link, envelope);
      case Kind.CANCEL:
        return served?.stop();
      case Kind.ITEM:
        return to === "request" ? served?.onItem(body, bodySize) : call?.onItem(body, bodySize);
      case Kind.END:
        return to === "request" ? served?.onEnd(body) : call?.onEnd(body);
      case Kind.CREDIT:
        return to === "request" ? call?.request?.grant(body) : served?.reply?.grant(body);
      case Kind.REPLY:
        return call?.onReply(body);
      case Kind.ERROR:
        return call ? call.fail(new FdnError(body)) : this.onError(id, new FdnError(body));
      case Kind.EVENT: {
        const [origin, headers, missed] = [Meta.ORIGIN, Meta.HEADERS, Meta.MISSED].map((key) => meta?.get(key));
        const event = { subject: to, body, origin, headers: headers ?? {}, missed: missed ?? 0 };
        if (this.client.handover.isSecondCopy(envelope)) return;
        const { onEvent } = this.client.registrations.get(id) ?? {};
        return queueMicrotask(() => onEvent?.(event)); // what it throws is not the wire's
      }
    }
  }

  /** The node has refused a cast or an event, or has ended a subscription or a service. */
  onError(id, error) {
    const { client } = this;
    if (id === 0) return client.posts.reportLoss(error);
    const { to } = client.registrations.get(id) ?? {};
    if (client.registrations.delete(id) && !client.emit("withdrawn", { id, error })) client.report(`${to}: ${error.message}`);
  }

  onCall(link, envelope) {
    const registrations = [...this.client.registrations.values()];
    const service = registrations.find(({ handler, to }) => handler && to === envelope.to);
    new Served(this, link, envelope).run(service);
  }
}

/** One call of ours. Its reply is a stream, if only of one. */
class Call {
  constructor(id, to) {
    Object.assign(this, { id, to, streamed: false, over: false, link: null, request: null });
    // Until the call is under way, its end is the rejection of this; then, that of its reply.
    this.broken = new Promise((_, reject) => (this.breakOff = reject));
    this.broken.catch(() => {});
  }

  limit(timeoutMs, signal) {
    const late = () => this.abandon(deadlineExceeded(this.to, timeoutMs));
    this.timer = setTimeout(late, Math.min(timeoutMs, TIMER_MS_MAX));
    if (signal?.aborted) this.abandon(cancelled());
    signal?.addEventListener("abort", () => this.abandon(cancelled()));
  }

  start(session, link, { kind, body, deadlineAt, window, meta }, items) {
    Object.assign(this, { session, link, key: `${link.channel} ${this.id}`, windowed: window !== undefined });
    this.reply = new Inflow(link, this.id, "reply", window ?? UNLIMITED);
    session.calls.set(this.key, this);
    link.send({ kind, to: this.to, id: this.id, meta, body }, { deadlineAt, wanted: () => !this.over });
    if (items) this.upload(items);
  }

  async upload(items) {
    this.request = new Outflow(this.link, this.id, "request", [0, 0]);
    try {
      for await (const item of items) if (!(await this.request.item(item))) return;
      this.request.end();
    } catch (error) {
      this.request.end(error);
    }
  }

  onReply(body) {
    this.answered();
    this.reply.push(body, 0);
    this.reply.end();
  }

  onItem(body, size) {
    this.streamed = true;
    if (!this.reply.push(body, size)) {
      this.abandon(new FdnError({ code: "bad_request", message: `${this.to} sent an item beyond the window` }));
    } else if (!this.windowed) this.abandon(null); // one answer was wanted; `call` says so
  }

  onEnd(body) {
    this.streamed = true;
    this.answered();
    this.reply.end(body && new FdnError(body));
  }

  /** ERROR, or the connection was lost. */
  fail(error) {
    this.answered();
    this.reply.end(error);
  }

  /** We no longer wait: tell the far side. */
  abandon(error) {
    if (this.over) return;
    if (this.link) this.link.send({ kind: Kind.CANCEL, id: this.id });
    this.answered();
    if (error) {
      this.breakOff(error);
      this.reply?.abort(error);
    }
  }

  /** The far side expects and sends nothing more. */
  answered() {
    this.over = true;
    clearTimeout(this.timer);
    this.session?.calls.delete(this.key);
    this.request?.close();
  }

  /** The caller has gone on; a stream that it left early is cancelled. */
  finish() {
    this.abandon(cancelled());
  }
}

/** One call of the node's to a service of ours. */
class Served {
  constructor(session, link, { kind, id, to, deadlineMs, meta, body }) {
    Object.assign(this, { session, link, id, to, deadlineMs, body, over: false, items: null, reply: null });
    this.wantsAnswer = kind === Kind.CALL;
    this.origin = meta?.get(Meta.ORIGIN) ?? "";
    this.headers = meta?.get(Meta.HEADERS) ?? {};
    this.window = meta?.get(Meta.WINDOW) ?? UNLIMITED;
    this.streams = meta?.get(Meta.REQUEST_STREAM) ?? false;
    this.aborter = new AbortController();
  }

  async run(service) {
    if (this.wantsAnswer) this.session.served.set(this.id, this);
    try {
      const result = this.invoke(service);
      if (result?.[Symbol.asyncIterator]) await this.stream(result);
      else this.answer(Kind.REPLY, await result);
    } catch (error) {
      if (!this.wantsAnswer) this.session.client.report(`a cast to ${this.to} failed: ${error.message}`);
      this.answer(Kind.ERROR, FdnError.body(error));
    }
  }

  invoke(service) {
    if (!service) throw new FdnError({ code: "not_found", message: `nobody serves ${this.to} here`, retryable: true });
    if (service.takesStream !== this.streams) {
      const message = `${this.to} takes ${service.takesStream ? "a" : "no"} request stream`;
      throw new FdnError({ code: "bad_request", message });
    }
    if (this.streams) this.items = new Inflow(this.link, this.id, "request", WINDOW);
    if (this.deadlineMs) this.timer = setTimeout(() => this.late(), Math.min(Number(this.deadlineMs), TIMER_MS_MAX));
    const { to: name, headers, origin, deadlineMs, items } = this;
    return service.handler(this.body, { name, headers, origin, deadlineMs, items, signal: this.aborter.signal });
  }

  /** Before the first ITEM a failure is an ERROR, after it an END that says why. */
  async stream(items) {
    this.reply = new Outflow(this.link, this.id, "", this.window);
    try {
      for await (const item of items) if (!(await this.reply.item(item))) return;
    } catch (error) {
      if (this.reply.sent[0] === 0) throw error;
      return this.answer(Kind.END, FdnError.body(error));
    }
    this.answer(Kind.END, null);
  }

  answer(kind, body) {
    if (this.over) return;
    if (this.wantsAnswer) this.link.send({ kind, id: this.id, body });
    this.stop();
  }

  late() {
    const error = deadlineExceeded(this.to, this.deadlineMs);
    this.answer(this.reply?.sent[0] > 0 ? Kind.END : Kind.ERROR, FdnError.body(error));
  }

  onItem(body, size) {
    if (!this.items?.push(body, size)) {
      this.answer(Kind.ERROR, { code: "bad_request", message: `an item of ${this.to}'s request beyond the window` });
    }
  }

  onEnd(body) {
    this.items?.end(body && new FdnError(body));
  }

  /** Answered, or nobody waits any more. */
  stop() {
    if (this.over) return;
    this.over = true;
    clearTimeout(this.timer);
    this.session.served.delete(this.id);
    this.aborter.abort();
    this.reply?.close();
    this.items?.abort(cancelled());
  }
}
