// The client's public face.

import { EventEmitter } from "node:events";
import type { Api, Arguments, Handler, PayloadOf, Signature } from "./api.js";
import { runWith, withBaggage } from "./baggage.js";
import { Connection } from "./connection.js";
import { isExiting } from "./drops.js";
import { FdnError, isTransient } from "./errors.js";
import { type ConsumeOptions, type DurableEvent, Inbox, type SubscribeOptions, type Subscription } from "./events.js";
import { interruptible } from "./iterators.js";
import { type Keys, readKeys } from "./keys.js";
import { Kv } from "./kv.js";
import type { Link, Queued } from "./link.js";
import { acquire, closeIdleSessions, type Lock, type LockOptions } from "./locks.js";
import {
  checkedTarget,
  checkOptions,
  LIMITS,
  MESSAGE,
  type MessageOptions,
  metaOf,
  SEND,
  type SendOptions,
} from "./options.js";
import { type Context, type Handle, Served, Starter } from "./serving.js";
import type { Call } from "./session.js";
import { encodeBody } from "./streams.js";
import { newTaskId, type SubmitOptions, TaskRun, Tasks } from "./tasks.js";
import { type Duration, deadlineOf, type Limits, milliseconds, sleep, within } from "./time.js";
import { type Channel, Kind, Meta, NIL } from "./wire.js";
import { consumer, type TaskContext, type WorkOptions, worker } from "./workers.js";

const SUBJECT_CHARACTERS_MAX = 256;
// The language, loggers and test frameworks call these properties of any object. None of them names an actor's method.
const PROBED = new Set([
  ...Object.getOwnPropertyNames(Object.prototype),
  ...["then", "toJSON", "asymmetricMatch", "$$typeof"],
]);

export interface ConnectOptions {
  /** The addresses of nodes, such as `tcp://10.0.0.1:7400`. The default is `FDN_JOIN`, or else the local node. */
  nodes?: string | readonly string[];
  /** The cluster's name. The default is `FDN_CLUSTER`, or else `fdn`. */
  cluster?: string;
  /**
   * The name in `fdn clients`, traces and `TARGET@NAME`. It keeps 64 characters, and `_` replaces each one outside
   * `A-Za-z0-9._-`. It also begins the client's id, unless the key has a name.
   */
  name?: string;
  /** A file from `fdn keys issue`, with the file `authorized` beside it. The default is `FDN_KEY_FILE`. */
  keyFile?: string;
  /** The keys themselves, in place of `keyFile`. */
  keys?: Keys;
  /** The default time limit of a call. The default is 5 s. */
  timeout?: Duration;
  /** Whether a failover may also use the members that `nodes` does not list. The default is true. */
  discover?: boolean;
}

export interface ServeOptions extends Limits {
  /** The number of calls at once. The default is 64. */
  concurrency?: number;
  /** The names for positional arguments, in order. With several names, an array reaches the handler as an object. */
  parameters?: readonly string[];
  version?: string;
  capabilities?: readonly string[];
  /** The labels by which callers select instances. */
  labels?: Readonly<Record<string, string>>;
  /** This instance's share of the calls, from 1 to 1000. The default is 1. */
  weight?: number;
}

/** A name, or `NAME@INSTANCE` for one instance: a node, or a serving client by its id or name. */
export type Target<Name extends string> = Name | `${Name}@${string}`;

/** A streamed reply. */
export interface ReplyStream<T> extends AsyncGenerator<T> {
  /** The text that follows `@` to address the serving instance. It is undefined before the first item or the end. */
  readonly instance: string | undefined;
}

export interface PublishOptions extends SendOptions {
  /** Wait until a durable stream has stored the event. */
  durable?: boolean;
  /** Store the event once within the stream's `dedup_window`. It implies `durable`. */
  id?: string;
}

export interface ActorCallOptions extends MessageOptions {
  /** A repeated call with this id gets the first reply, and changes nothing. */
  id?: string;
}

/** The methods of one actor. Each takes its arguments by name. */
export type Actor<Methods extends Record<string, Signature>> = {
  [Name in keyof Methods]: (
    ...args: Arguments<Methods[Name]["input"], ActorCallOptions>
  ) => Promise<Methods[Name]["result"]>;
};

export interface ClientEvents {
  /** The client has reached a node, after the first. */
  connect: [node: { id: string; name: string }];
  /** The client has lost its node, and dials the next. */
  disconnect: [error: FdnError];
  /** Something has failed that no promise can report. Without a listener, it becomes a process warning. */
  warning: [error: FdnError];
}

/** Connects to the first node that answers. Pass the `Api` from `fdn schema` to have the requests checked. */
export async function connect<A extends Api = Api>(options: ConnectOptions | string = {}): Promise<Client<A>> {
  if (Array.isArray(options) && options.length > 0)
    throw new FdnError("bad_request", "pass several addresses as { nodes: [...] }");
  return Client.connect<A>(typeof options === "string" ? { nodes: options } : options);
}

/** Names the positional arguments of a call. A method with one parameter takes the value itself. */
function byName(name: string, input: unknown, parameters: readonly string[]): unknown {
  if (parameters.length < 2 || !Array.isArray(input)) return input;
  if (input.length <= parameters.length) return Object.fromEntries(input.map((value, at) => [parameters[at], value]));
  throw new FdnError("bad_request", `${input.length} arguments do not fit ${name}(${parameters.join(", ")})`);
}

/** Runs a function now. Returns a function that gives its result, or throws its error. */
function outcomeOf<T>(run: () => T): () => T {
  try {
    const result = run();
    return () => result;
  } catch (error) {
    return () => {
      throw error;
    };
  }
}

/** A client of a cluster. After losing its node it moves to another, with its subscriptions, services and workers. */
export class Client<A extends Api = Api> implements AsyncDisposable {
  readonly kv: Kv;
  readonly #connection: Connection;
  readonly #tasks: Tasks;
  readonly #starter = new Starter();
  readonly #emitter = new EventEmitter();
  readonly #locks = new Set<Lock>();
  #closing: Promise<void> | undefined;
  #takesPosts = true;

  private constructor(options: ConnectOptions) {
    checkOptions(options, ["nodes", "cluster", "name", "keyFile", "keys", "timeout", "discover"]);
    const { env } = process;
    const { nodes = env.FDN_JOIN || "tcp://127.0.0.1:7400", keyFile = env.FDN_KEY_FILE } = options;
    const seeds = typeof nodes === "string" ? nodes.split(/[\s,]+/).filter(Boolean) : nodes;
    const settings = {
      seeds: seeds.map((it) => (it.includes("://") ? it : `tcp://${it}`)),
      cluster: options.cluster ?? (env.FDN_CLUSTER || "fdn"),
      name: options.name,
      timeoutMs: milliseconds(options.timeout ?? "5s"),
      isTimeoutDefault: options.timeout === undefined,
      discovers: options.discover ?? true,
      keys: () => options.keys ?? (keyFile ? readKeys(keyFile) : undefined),
    };
    // A listener runs later, so that its exception cannot break the connection's state.
    const emit = (event: string, value: unknown) =>
      queueMicrotask(() => runWith(undefined, () => this.#emitter.emit(event, value)));
    this.#connection = new Connection(settings, {
      onConnect: ({ node, name }) => emit("connect", { id: node, name }),
      onDisconnect: (error) => emit("disconnect", error),
      onWarning: (error) => {
        if (isExiting) this.#emitter.emit("warning", error) || console.error(`fdn: ${error.message}`);
        else if (this.#emitter.listenerCount("warning")) emit("warning", error);
        else process.emitWarning(error);
      },
    });
    this.#tasks = new Tasks(this.#connection);
    this.kv = new Kv(this.#connection);
  }

  static async connect<A extends Api = Api>(options: ConnectOptions = {}): Promise<Client<A>> {
    const client = new Client<A>(options);
    await client.#connection.start();
    return client;
  }

  get id(): string {
    return this.#connection.id;
  }

  get name(): string {
    return this.#connection.name;
  }

  /** The connected node, or undefined during a failover. */
  get node(): { id: string; name: string } | undefined {
    const identity = this.#connection.session?.identity;
    return identity && { id: identity.node, name: identity.name };
  }

  on<Name extends keyof ClientEvents>(event: Name, listener: (...args: ClientEvents[Name]) => void): this {
    this.#emitter.on(event, listener as (...args: unknown[]) => void);
    return this;
  }

  off<Name extends keyof ClientEvents>(event: Name, listener: (...args: ClientEvents[Name]) => void): this {
    this.#emitter.off(event, listener as (...args: unknown[]) => void);
    return this;
  }

  /** Calls a service once. A method with one parameter takes its value, and one with several takes an object. */
  async call<Name extends keyof A["services"] & string>(
    name: Target<Name>,
    ...[input, options = {}]: Arguments<A["services"][Name]["input"], SendOptions>
  ): Promise<A["services"][Name]["result"]> {
    checkOptions(options, SEND);
    return this.#connection.request(this.#request("data", name, input, options));
  }

  /** Sends a system request to the connected node once, such as `fdn.node.members`. */
  async system(name: string, input?: unknown, limits: Limits = {}): Promise<unknown> {
    return this.#connection.request(this.#request("coordination", name, input, limits));
  }

  /** Reads a streamed reply, by default without a time limit. Leaving the loop cancels the handler. */
  stream<Name extends keyof A["streams"] & string>(
    name: Target<Name>,
    ...[input, options = {}]: Arguments<A["streams"][Name]["input"], SendOptions>
  ): ReplyStream<A["streams"][Name]["result"]> {
    const encoded = outcomeOf(() => {
      checkOptions(options, SEND);
      return this.#request("data", name, input, options);
    });
    const connection = this.#connection;
    let call: Call | undefined;
    let isLeft = false;
    async function* read(): AsyncGenerator<never> {
      const request = encoded();
      const { timeout } = { timeout: Number.POSITIVE_INFINITY, ...options };
      call = await connection.open({
        ...request,
        deadline: deadlineOf(timeout ?? connection.timeoutMs),
        readsStream: true,
      });
      try {
        if (isLeft) return;
        for (let item = await call.answer.next(); item; item = await call.answer.next()) yield item.value() as never;
      } finally {
        call.close();
      }
    }
    const items = interruptible(read(), () => {
      isLeft = true;
      call?.close();
    });
    return Object.defineProperty(items, "instance", { get: () => call?.answer.instance }) as ReplyStream<never>;
  }

  /** Sends a one-way message, at most once. It waits only while the connection or the receiver is full. */
  async cast<Name extends keyof A["services"] & string>(
    name: Target<Name>,
    ...[input, options = {}]: Arguments<A["services"][Name]["input"], SendOptions>
  ): Promise<void> {
    checkOptions(options, SEND);
    await this.#post(Kind.CAST, "data", name, input, options);
  }

  /** Serves a name to the whole cluster. An async generator streams its reply. */
  async serve<Name extends string>(
    name: Name,
    handler: Handler<A["services"], Name, Context>,
    options: ServeOptions = {},
  ): Promise<Handle> {
    checkOptions(options, [...LIMITS, "concurrency", "parameters", "version", "capabilities", "labels", "weight"]);
    const { version, capabilities, labels, weight, concurrency = 64, parameters = [] } = options;
    if (name.startsWith("fdn."))
      throw new FdnError("config", `${name} cannot be served`, { hint: "use work or consume" });
    const served = new Served(
      this.#connection,
      checkedTarget(name),
      { version, capabilities, labels, weight, concurrency },
      concurrency,
      async (job) => {
        if (job.request) throw new FdnError("bad_request", `${name} takes no request stream`);
        const result = await (handler as (input: unknown, context: Context) => unknown)(
          byName(name, job.envelope.value(), parameters),
          job.context,
        );
        if (Symbol.asyncIterator in Object(result)) await job.stream(result as AsyncIterable<unknown>);
        else await job.succeed(job.isOneWay ? NIL : job.encodeBody(result), false);
      },
    );
    return this.#start(served, options);
  }

  /** Publishes an event: at most once, or with `durable` or `id` exactly once into a stream, through any failover. */
  async publish<Subject extends string>(
    subject: Subject,
    ...[payload, options = {}]: Arguments<PayloadOf<A, Subject>, PublishOptions>
  ): Promise<void> {
    checkOptions(options, [...SEND, "durable", "id"]);
    if (!/^(?!fdn(\.|$))[^\s\p{Cc}.*>]+(\.[^\s\p{Cc}.*>]+)*$/u.test(subject)) {
      throw new FdnError("bad_request", `${subject} is not a subject`, {
        hint: "join words with dots, without wildcards",
      });
    }
    if (!options.durable && options.id === undefined) {
      if (subject.length > SUBJECT_CHARACTERS_MAX && [...checkedTarget(subject)].length > SUBJECT_CHARACTERS_MAX) {
        return this.#connection.posts.drops.report("event", subject, "a subject has at most 256 characters");
      }
      return this.#post(Kind.EVENT, "events", subject, payload, options);
    }
    const request = this.#request("events", subject, payload, options);
    request.meta.set(Meta.DEDUP_ID, checkedTarget(options.id ?? newTaskId()));
    await this.#connection.insist({ ...request, kind: Kind.EVENT }, options);
  }

  /** Resolves when the node has all earlier casts and events. Rejects once if one was refused, or may be lost. */
  async flush(limits: Limits = {}): Promise<void> {
    checkOptions(limits, LIMITS);
    await this.#connection.flush(deadlineOf(limits.timeout ?? "30s"), limits.signal);
  }

  /** Subscribes to a pattern, in which `*` stands for one word and `>` for the rest. */
  async subscribe<Pattern extends string>(
    pattern: Pattern,
    options: SubscribeOptions = {},
  ): Promise<Subscription<PayloadOf<A, Pattern>>> {
    checkOptions(options, [...LIMITS, "queue", "queueMax"]);
    const inbox = new Inbox<PayloadOf<A, Pattern>>(this.#connection, checkedTarget(pattern), options);
    inbox.unconfirmed = ((await inbox.start(options)) ?? []) as string[];
    return inbox;
  }

  /** Handles the events of a durable stream at least once. Returning acknowledges an event, and throwing fails it. */
  async consume<Pattern extends string>(
    pattern: Pattern,
    handler: (event: DurableEvent<PayloadOf<A, Pattern>>) => unknown,
    options: ConsumeOptions,
  ): Promise<Handle> {
    return this.#start(consumer(this.#connection, this.#starter, pattern, handler, options), options);
  }

  /** Stores a task or a workflow, through any failover. The input holds the arguments by name. */
  async submit<Name extends keyof A["tasks"] & string>(
    name: Name,
    ...[input, options = {}]: Arguments<A["tasks"][Name]["input"], SubmitOptions>
  ): Promise<TaskRun<A["tasks"][Name]["result"]>> {
    return this.task(
      name,
      await this.#tasks.submit(name, input, withBaggage(options, this.#connection.events.onWarning)),
    );
  }

  /** Returns the handle of a stored task or workflow. */
  task<Name extends keyof A["tasks"] & string>(name: Name, id: string): TaskRun<A["tasks"][Name]["result"]> {
    return new TaskRun(this.#tasks, name, id);
  }

  /** Runs the tasks of a name, at least once each. The handler gets the arguments by name. */
  async work<Name extends string>(
    name: Name,
    handler: Handler<A["tasks"], Name, TaskContext>,
    options: WorkOptions = {},
  ): Promise<Handle> {
    return this.#start(worker(this.#connection, this.#starter, checkedTarget(name), handler, options), {
      signal: options.signal,
    });
  }

  /** Returns the methods of one actor. A call is repeated through a failover, and takes effect once. */
  actor<Name extends keyof A["actors"] & string>(name: Name, key: string | number): Actor<A["actors"][Name]> {
    const invoke = async (method: string, args?: unknown, options: ActorCallOptions = {}) => {
      checkOptions(options, [...MESSAGE, "id"]);
      let hasFailed = false;
      const isLost = (error: unknown) => {
        const { code, details } = error as FdnError;
        // After a failure, the class may be missing only until its node has restarted.
        hasFailed = isTransient(error) || code === "cancelled" || (hasFailed && code === "not_found");
        return hasFailed && !details.from_actor && !this.#connection.isClosed;
      };
      const request = this.#request("data", `${name}.${method}`, { key, args, id: options.id ?? newTaskId() }, options);
      return this.#connection.insist(request, options, Number.POSITIVE_INFINITY, isLost);
    };
    return new Proxy({} as Actor<A["actors"][Name]>, {
      get: (target, method) =>
        typeof method === "string" && !PROBED.has(method)
          ? invoke.bind(undefined, method)
          : Reflect.get(target, method),
    });
  }

  /** Waits for a lock, by default without a time limit. */
  lock(name: string, options: LockOptions = {}): Promise<Lock> {
    return acquire(this.#connection, name, options, this.#locks);
  }

  /**
   * Takes no further work, waits up to `grace` for the running handlers, frees the locks and disconnects.
   * Unfinished tasks and events go to other workers, and count neither as errors nor as crashes.
   * It waits for the node to confirm the last casts, events and replies, until the node has stalled for the client's
   * `timeout`. A `warning` counts what is left.
   */
  close({ grace = "10s" }: { grace?: Duration } = {}): Promise<void> {
    this.#closing ??= this.#close(deadlineOf(grace));
    return this.#closing;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #close(deadline: number): Promise<void> {
    const connection = this.#connection;
    const offers = [...connection.backlogs];
    await within("closing", Promise.all(offers.map((it) => it.finish())), deadline).catch(() => {});
    for (const offer of offers) {
      if (offer instanceof Served) offer.abandon("the client has closed");
      else offer.giveBack();
    }
    this.#takesPosts = false;
    // One round trip confirms an idle client. Posts that have waited for room need a further one.
    const [isConfirmed] = await Promise.all([connection.confirm(), connection.posts.settled()]);
    if (isConfirmed) await connection.confirm();
    await connection.writes.close();
    await Promise.all([...this.#locks].map((it) => it.release().catch(connection.events.onWarning)));
    await closeIdleSessions(connection);
    await connection.close();
  }

  async #start(served: Served, limits: Limits): Promise<Handle> {
    await served.start(limits);
    return served;
  }

  #request(channel: Channel, to: string, input: unknown, options: SendOptions) {
    return {
      channel,
      to: checkedTarget(to),
      body: encodeBody(input, this.#connection.bodyBytesMax),
      meta: metaOf(withBaggage(options, this.#connection.events.onWarning)),
      deadline: deadlineOf(options.timeout ?? this.#connection.timeoutMs),
      signal: options.signal,
    };
  }

  #post(kind: number, channel: Channel, name: string, input: unknown, options: SendOptions): Promise<void> | undefined {
    if (!this.#takesPosts) throw new FdnError("cancelled", "the client is closed");
    const { to, body, meta, deadline } = this.#request(channel, name, input, options);
    const envelope: Queued = { kind, to, meta, body };
    const link = this.#connection.readySession?.link(channel);
    const hadRoom = link?.hasRoom && !link.isClosed;
    link?.send(envelope); // at once, so that the order holds without `await` too
    envelope.isAccepted = hadRoom && !envelope.isHeld;
    if (envelope.isAccepted) return undefined;
    return this.#connection.posts.track(this.#postLater(link, channel, envelope, deadline, options));
  }

  /** Waits for a node and for room. `queuedAt` has the envelope already. */
  async #postLater(
    queuedAt: Link | undefined,
    channel: Channel,
    envelope: Queued,
    deadline: number,
    limits: Limits,
  ): Promise<void> {
    for (let link = queuedAt; ; link = undefined) {
      if (!link) {
        link = (await this.#connection.ready(deadline, limits.signal)).link(channel);
        link.send(envelope);
      }
      await this.#untilAccepted(link, envelope, deadline, limits);
      envelope.isAccepted = envelope.isSent || !link.isClosed;
      if (envelope.isAccepted) return;
      await sleep(0, limits.signal); // the session ends, and the next one takes the message
    }
  }

  /** Waits until a post is within the limits. The default time limit counts from the last progress of its queue. */
  async #untilAccepted(link: Link, envelope: Queued, deadline: number, { timeout, signal }: Limits): Promise<void> {
    const isAccepted = () => envelope.isSent || link.isClosed || (!envelope.isHeld && link.hasRoom);
    const accepted = link.changes.until(() => isAccepted() || envelope.isDropped);
    for (let endsAt = deadline; !isAccepted();) {
      try {
        await within(`waiting for room for ${envelope.to}`, accepted, endsAt, signal);
        return;
      } catch (error) {
        endsAt = link.progressOf(envelope) + this.#connection.timeoutMs;
        if (envelope.isSent || (timeout === undefined && !signal?.aborted && endsAt > performance.now())) continue;
        envelope.isDropped = true;
        throw error;
      }
    }
  }
}
