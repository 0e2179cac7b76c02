// Calls that the node sends to this client: sections 4.7 and 4.24.

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import type { Connection } from "./connection.js";
import { FdnError, toWire } from "./errors.js";
import type { Link } from "./link.js";
import { Offer } from "./offer.js";
import { encodeBody, Inflow, Outflow, WHOLE_BYTES_MAX } from "./streams.js";
import { Changes } from "./time.js";
import { encode } from "./values.js";
import { type Incoming, Kind, Meta, NIL } from "./wire.js";

const PROGRESS_MS = 100;
const FRESH_MS = 500; // well below the silence after which a node takes a run back
const WAITING_MAX = 1024; // jobs beyond the limit of one offer

/** What every handler knows of its call. */
export interface Context {
  /** Aborts when the outcome no longer counts: after a cancellation, a timeout or a lost connection. */
  readonly signal: AbortSignal;
  readonly headers: Readonly<Record<string, string>>;
  /** The trace as a W3C `traceparent`, or empty. Pass it to further requests to continue the trace. */
  readonly trace: string;
}

/** A running service, worker or consumer. */
export interface Handle extends AsyncDisposable {
  /** Takes no further work, and resolves when the running handlers have ended. */
  stop(): Promise<void>;
  /** Resolves after `stop`, and rejects if a node ends the work, such as for lack of a permission. */
  readonly closed: Promise<void>;
}

/** One CALL or CAST to this client. */
export class Job {
  readonly envelope: Incoming;
  readonly request: Inflow | undefined;
  readonly reply: Outflow;
  readonly #link: Link;
  readonly #warn: (error: FdnError) => void;
  readonly #aborter = new AbortController();
  #progress: Uint8Array | undefined;
  #progressTimer: NodeJS.Timeout | undefined;
  #isAnswered = false;

  constructor(link: Link, envelope: Incoming, warn: (error: FdnError) => void) {
    const { id, meta } = envelope;
    this.envelope = envelope;
    this.request = meta.get(Meta.REQUEST_STREAM) ? new Inflow(link, id, "request") : undefined;
    this.reply = new Outflow(link, id, "reply", meta.get(Meta.WINDOW));
    this.#link = link;
    this.#warn = warn;
  }

  get context(): Context {
    const { meta } = this.envelope;
    const [traceId, spanId, flags] = (meta.get(Meta.TRACE) ?? []) as [Uint8Array?, Uint8Array?, number?];
    const parts = traceId && spanId ? [Uint8Array.of(0), traceId, spanId, Uint8Array.of(flags ?? 0)] : [];
    return {
      signal: this.#aborter.signal,
      headers: (meta.get(Meta.HEADERS) ?? {}) as Record<string, string>,
      trace: parts.map((it) => Buffer.from(it).toString("hex")).join("-"),
    };
  }

  /** Resolves to the body, which may come in pieces. */
  async body(): Promise<unknown> {
    this.request?.open();
    return this.request ? await this.request.whole() : this.envelope.value();
  }

  /** Tells the node that the handler begins, and resolves when a blocking handler can no longer hold that back. */
  announce(): Promise<void> {
    return this.#link.sendNow({ kind: Kind.ACK, to: "begun", id: this.envelope.id });
  }

  cancel(error: FdnError): void {
    this.request?.abort(error);
    this.reply.stop();
    this.#aborter.abort(error);
  }

  /** Sends the latest progress, at most ten times a second. */
  report(progress: Record<string, unknown>): void {
    this.#progress = encode(progress);
    if (!this.#progressTimer) this.#sendProgress();
  }

  /** Returns the MessagePack of a reply or item, which must fit into one of the node's frames. */
  encodeBody(value: unknown): Uint8Array {
    return encodeBody(value, this.#link.bodyBytesMax);
  }

  /** Answers with a value's MessagePack. Only a worker may answer in pieces. */
  async succeed(packed: Uint8Array, mayCut: boolean): Promise<void> {
    if (!mayCut || packed.length <= WHOLE_BYTES_MAX) return this.#answer(Kind.REPLY, packed);
    if (!(await this.reply.sendPieces(packed))) throw this.#aborter.signal.reason;
    this.#answer(Kind.END);
  }

  async stream(items: AsyncIterable<unknown>): Promise<void> {
    for await (const item of items) {
      if (!(await this.reply.send(this.encodeBody(item)))) return;
    }
    this.#answer(Kind.END);
  }

  fail(error: unknown, fields: Record<string, unknown> = {}): void {
    if (this.envelope.kind === Kind.CAST) {
      this.#warn(
        new FdnError("remote", `a cast to ${this.envelope.to} has failed: ${toWire(error).message}`, { cause: error }),
      );
    }
    // An ERROR would overtake the items before it.
    this.#answer(this.reply.hasBegun ? Kind.END : Kind.ERROR, encode({ ...toWire(error), ...fields }));
  }

  #answer(kind: number, body?: Uint8Array): void {
    if (this.#isAnswered || this.envelope.kind === Kind.CAST) return;
    this.#isAnswered = true;
    clearTimeout(this.#progressTimer);
    this.#link.send({ kind, id: this.envelope.id, body });
  }

  #sendProgress(): void {
    const body = this.#progress;
    this.#progress = undefined;
    this.#progressTimer = undefined;
    if (!body || this.#isAnswered || !this.#link.hasRoom) return;
    this.#link.send({ kind: Kind.ITEM, to: "progress", id: this.envelope.id, body });
    this.#progressTimer = setTimeout(() => this.#sendProgress(), PROGRESS_MS);
  }
}

/** A name whose calls a function of this client answers. */
export class Served extends Offer implements Handle {
  readonly #limit: number;
  readonly #run: (job: Job) => Promise<void>;
  readonly #changes = new Changes();
  readonly #inOwnContext = AsyncLocalStorage.snapshot(); // of the code that began to serve
  readonly #waiting: (() => void)[] = []; // each function begins one job
  #held = 0;
  #running = 0;
  #isBeginning = false;
  #isStopping = false;

  /** `limit` also counts the handlers that go on after a change of node. */
  constructor(
    connection: Connection,
    to: string,
    options: Record<string, unknown>,
    limit: number,
    run: (job: Job) => Promise<void>,
  ) {
    super(connection, "data", to, options);
    this.#limit = limit;
    this.#run = run;
  }

  override get failsOnUnsubscribe(): boolean {
    return !this.to.startsWith("fdn.");
  }

  override async onJob(job: Job): Promise<void> {
    if (this.#isStopping || this.#held >= this.#limit + WAITING_MAX) {
      const refusal = new FdnError(this.#isStopping ? "unreachable" : "overloaded", `${this.to} takes no call now`);
      return job.fail(refusal, { retryable: true, details: { not_begun: true } });
    }
    this.#held += 1;
    await new Promise<void>((resolve) => {
      // A resource for each job keeps its `enterWith` from the other jobs.
      const begin = () => new AsyncResource("FdnJob").runInAsyncScope(() => resolve(this.#runJob(job)));
      this.backlog.onQueued();
      this.#waiting.push(() => this.#inOwnContext(begin));
      void this.#beginJobs();
    });
  }

  async #beginJobs(): Promise<void> {
    if (this.#isBeginning) return;
    this.#isBeginning = true;
    while (this.#running < this.#limit && this.#waiting.length) {
      this.backlog.onTaken();
      this.#waiting.shift()?.();
      await undefined; // a result that is ready is encoded before the next handler can change it
    }
    this.#isBeginning = false;
  }

  async #runJob(job: Job): Promise<void> {
    this.#running += 1;
    try {
      job.context.signal.throwIfAborted();
      await this.#run(job);
    } catch (error) {
      job.fail(error);
    } finally {
      this.#running -= 1;
      this.#held -= 1;
      this.#changes.notify();
      void this.#beginJobs();
    }
  }

  override async stop(): Promise<void> {
    this.#isStopping = true;
    if (!this.failsOnUnsubscribe) this.withdraw();
    await this.#changes.until(() => !this.#held);
    await super.stop();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }
}

/** Begins a client's runs one at a time, so that the node knows which of them a blocking handler holds up. */
export class Starter {
  readonly #connection: Connection;
  #askedAt = Number.NEGATIVE_INFINITY;
  #last: Promise<unknown> = Promise.resolve();

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /** Calls `handler`, unless the node has taken the run back. A node that wants to know has set `announces`. */
  async run<T>(job: Job, announces: boolean | undefined, handler: () => T): Promise<T> {
    const begun = this.#last.then(async () => {
      await this.#confirm();
      await this.#confirm(); // the loop may have been blocked during the first request
      job.context.signal.throwIfAborted();
      if (announces) await job.announce();
      return { outcome: handler() }; // the next run waits only for the synchronous part
    });
    this.#last = begun.catch(() => {});
    return (await begun).outcome;
  }

  /** Waits for a recent answer of the node. A thawed process may read a run before it learns that it has lost it. */
  async #confirm(): Promise<void> {
    if (performance.now() - this.#askedAt <= FRESH_MS) return;
    const ping = { to: "fdn.node.ping", channel: "coordination", body: NIL } as const;
    this.#askedAt = performance.now();
    // A lost connection ends the request, and cancels the jobs.
    await this.#connection.request({ ...ping, deadline: Number.POSITIVE_INFINITY }).catch(() => {});
  }
}
