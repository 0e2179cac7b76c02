// Calls that the node sends to this client: sections 4.7 and 4.24.

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { runWith } from "./baggage.js";
import type { Connection } from "./connection.js";
import { isExiting } from "./drops.js";
import { FdnError, toWire } from "./errors.js";
import { Fifo } from "./fifo.js";
import { Offer, type Registration } from "./offer.js";
import type { CallRoute, Session } from "./session.js";
import { encodeBody, Inflow, Outflow, WHOLE_BYTES_MAX } from "./streams.js";
import { endsWithin } from "./time.js";
import { encode } from "./values.js";
import { type Incoming, Kind, Meta, type MetaMap } from "./wire.js";

const PROGRESS_MS = 100;
const CLOSING_DRAIN_SHARE = 0.2; // of the timeout, for which a closing client takes the calls that are under way

/** What every handler knows of its call. */
export interface Context {
  /** Aborts when the outcome no longer counts: after a cancellation, a timeout or a lost connection. */
  readonly signal: AbortSignal;
  readonly headers: Readonly<Record<string, string>>;
  /** The trace as a W3C `traceparent`, or empty. The handler's messages carry the trace and the headers on. */
  readonly trace: string;
  /** The number of this run, from 1. An at-least-once cast runs again after an error. */
  readonly attempt: number;
}

/** A running service, worker or consumer. */
export interface Handle extends AsyncDisposable {
  /** Takes no further work, and resolves when the running handlers have ended. */
  stop(): Promise<void>;
  /** Stops without losing a message. Resolves when all calls and casts that were under way have been handled. */
  drain(): Promise<void>;
  /** Resolves after `stop`, and rejects if a node ends the work, such as for lack of a permission. */
  readonly closed: Promise<void>;
}

/** Creates its signal at the first use, because that costs Node.js more than a small call. */
class JobContext implements Context {
  // An own property, so that `{ ...context }` has it.
  static readonly #SIGNAL = {
    enumerable: true,
    get(this: JobContext) {
      return this.#aborter.signal;
    },
  };
  declare readonly signal: AbortSignal;
  readonly headers: Record<string, string>;
  readonly trace: string;
  readonly attempt: number;
  readonly #aborter: AbortController;

  constructor(meta: MetaMap, aborter: AbortController) {
    const [traceId, spanId, flags = 0] = (meta.get(Meta.TRACE) ?? []) as [Uint8Array?, Uint8Array?, number?];
    this.headers = (meta.get(Meta.HEADERS) ?? {}) as Record<string, string>;
    this.trace = traceId && spanId ? `00-${traceId.toHex()}-${spanId.toHex()}-${Uint8Array.of(flags).toHex()}` : "";
    this.attempt = Number(meta.get(Meta.ATTEMPT) ?? 0) + 1;
    this.#aborter = aborter;
    Object.defineProperty(this, "signal", JobContext.#SIGNAL);
  }
}

/** One CALL or CAST to this client. */
export class Job {
  readonly route: CallRoute;
  readonly envelope: Incoming;
  readonly request: Inflow | undefined;
  readonly reply: Outflow;
  readonly #warn: (error: FdnError) => void;
  readonly #aborter = new AbortController();
  #context: Context | undefined;
  #cancellation: FdnError | undefined;
  #progress: Uint8Array | undefined;
  #progressTimer: NodeJS.Timeout | undefined;
  #isAnswered = false;

  constructor(session: Session, envelope: Incoming, warn: (error: FdnError) => void) {
    const { id, meta } = envelope;
    const route = { session, link: session.link("data") };
    this.route = route;
    this.envelope = envelope;
    this.request = meta.get(Meta.REQUEST_STREAM) ? new Inflow(route, id, "request") : undefined;
    this.reply = new Outflow(route, id, "reply", meta.get(Meta.WINDOW));
    this.#warn = warn;
  }

  get isCast(): boolean {
    return this.envelope.kind === Kind.CAST;
  }

  /** Whether no caller reads the result. An at-least-once cast is a CALL, whose answer says that it is handled. */
  get isOneWay(): boolean {
    return this.isCast || this.envelope.meta.has(Meta.DELIVERY);
  }

  get isAnswered(): boolean {
    return this.#isAnswered;
  }

  /** The reason of the context's signal, if that has aborted. */
  get cancellation(): FdnError | undefined {
    return this.#cancellation;
  }

  get context(): Context {
    this.#context ??= new JobContext(this.envelope.meta, this.#aborter);
    return this.#context;
  }

  /** Resolves to the body, which may come in pieces. */
  async body(): Promise<unknown> {
    this.request?.open();
    return this.request ? await this.request.whole() : this.envelope.value();
  }

  /** Tells the node that the handler begins, and resolves when a blocking handler can no longer hold that back. */
  announce(): Promise<void> {
    return this.route.link.sendNow({ kind: Kind.ACK, to: "begun", id: this.envelope.id });
  }

  cancel(error: FdnError): void {
    this.request?.abort(error);
    this.reply.stop();
    this.#cancellation ??= error;
    this.#aborter.abort(error);
  }

  /** Sends the latest progress, at most ten times a second. */
  report(progress: Record<string, unknown>): void {
    this.#progress = encode(progress);
    if (!this.#progressTimer) this.#sendProgress();
  }

  /** Returns the MessagePack of a reply or item, which must fit into one of the node's frames. */
  encodeBody(value: unknown): Uint8Array {
    return encodeBody(value, this.route.link.bodyBytesMax);
  }

  /** Answers with a value's MessagePack. Only a worker may answer in pieces. */
  async succeed(packed: Uint8Array, mayCut: boolean): Promise<void> {
    if (!mayCut || packed.length <= WHOLE_BYTES_MAX) return this.#answer(Kind.REPLY, packed);
    if (!(await this.reply.sendPieces(packed))) throw this.#cancellation;
    this.#answer(Kind.END);
  }

  async stream(items: AsyncIterable<unknown>): Promise<void> {
    for await (const item of items) {
      if (!(await this.reply.send(this.encodeBody(item)))) return;
    }
    this.#answer(Kind.END);
  }

  /** Answers with an error. With `details` in `fields`, the client itself has failed, and no handler. */
  fail(error: unknown, fields: Record<string, unknown> = {}): void {
    if (this.isOneWay && !("details" in fields)) {
      this.#warn(
        new FdnError("remote", `a cast to ${this.envelope.to} has failed: ${toWire(error).message}`, { cause: error }),
      );
    }
    // An ERROR would overtake the items before it.
    this.#answer(this.reply.hasBegun ? Kind.END : Kind.ERROR, encode({ ...toWire(error), ...fields }));
  }

  #answer(kind: number, body?: Uint8Array): void {
    if (this.#isAnswered || this.isCast) return;
    this.#isAnswered = true;
    clearTimeout(this.#progressTimer);
    this.route.link.send({ kind, id: this.envelope.id, body });
  }

  #sendProgress(): void {
    const body = this.#progress;
    this.#progress = undefined;
    this.#progressTimer = undefined;
    if (!body || this.#isAnswered || !this.route.link.hasRoom) return;
    this.route.link.send({ kind: Kind.ITEM, to: "progress", id: this.envelope.id, body });
    this.#progressTimer = setTimeout(() => this.#sendProgress(), PROGRESS_MS);
  }
}

/** A call, or a cast, which becomes a job only when it begins. */
type Waiting = { job: Job; onEnd(): void } | { cast: Incoming; session: Session };

/** A name whose calls a function of this client answers. */
export class Served extends Offer implements Handle {
  readonly #limit: number;
  readonly #run: (job: Job) => Promise<void>;
  readonly #inOwnContext = AsyncLocalStorage.snapshot(); // of the code that began to serve
  readonly #waiting = new Fifo<Waiting>();
  readonly #running = new Set<Job>();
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
    const forget = async () => {
      await this.changes.until(() => this.#isIdle && this.isQuiet);
      connection.backlogs.delete(this);
    };
    this.closed.then(forget, forget);
  }

  override get failsOnUnsubscribe(): boolean {
    return !this.to.startsWith("fdn.");
  }

  get #isIdle(): boolean {
    return !this.#running.size && !this.#waiting.length;
  }

  override async onCall(job: Job): Promise<void> {
    const refusal = this.#refusal();
    if (refusal) return this.#refuse(job, refusal);
    await new Promise<void>((onEnd) => this.#queue({ job, onEnd }));
  }

  override onPost(cast: Incoming, { session }: Registration): void {
    const refusal = this.#refusal();
    if (refusal) this.connection.posts.drops.report("cast", this.to, refusal.message);
    else this.#queue({ cast, session });
  }

  override async stop(): Promise<void> {
    if (!this.failsOnUnsubscribe) {
      // A refusal would cost a run an attempt, so a worker takes the runs that were sent before its UNSUBSCRIBE.
      await this.withdraw();
      await endsWithin(
        this.changes.until(() => this.isQuiet),
        this.connection.timeoutMs,
      );
    }
    this.#isStopping = true;
    await this.changes.until(() => this.#isIdle);
    await super.stop();
  }

  async drain(): Promise<void> {
    await this.drainNodes();
    await this.stop();
  }

  override async finish(): Promise<void> {
    // The node must choose other instances before this one refuses a call.
    const drainMs = CLOSING_DRAIN_SHARE * this.connection.timeoutMs;
    if (this.failsOnUnsubscribe && !this.#isStopping) await endsWithin(this.drainNodes(), drainMs);
    await this.stop();
  }

  override abandon(reason: string): void {
    const { drops } = this.connection.posts;
    const casts = [...this.#running].filter((it) => it.isCast);
    this.#isStopping = true;
    for (let next = this.#waiting.shift(); next; next = this.#waiting.shift()) {
      if ("cast" in next) drops.report("cast", this.to, reason);
      else if (this.failsOnUnsubscribe) this.#refuse(next.job, new FdnError("unreachable", reason));
      if ("job" in next) next.onEnd();
    }
    if (isExiting) drops.report("cast", this.to, reason, casts.length);
    else for (const cast of casts) cast.cancel(new FdnError("cancelled", reason));
    void super.stop();
    this.changes.notify();
  }

  #refuse(job: Job, refusal: FdnError): void {
    job.fail(refusal, { retryable: true, details: { not_begun: true, ...(job.isOneWay && { unhandled: true }) } });
  }

  #refusal(): FdnError | undefined {
    return this.#isStopping ? new FdnError("unreachable", `${this.to} has stopped`) : undefined;
  }

  #queue(waiting: Waiting): void {
    this.backlog.onQueued();
    this.#waiting.push(waiting);
    void this.#beginJobs();
  }

  async #beginJobs(): Promise<void> {
    if (this.#isBeginning) return;
    this.#isBeginning = true;
    while (this.#running.size < this.#limit && this.#waiting.length) {
      const next = this.#waiting.shift() as Waiting;
      this.backlog.onTaken();
      // A resource for each job keeps its `enterWith` from the other jobs.
      void this.#inOwnContext(() => new AsyncResource("FdnJob").runInAsyncScope(() => this.#runJob(next)));
      await undefined; // a result that is ready is encoded before the next handler can change it
    }
    this.#isBeginning = false;
  }

  async #runJob(next: Waiting): Promise<void> {
    const job = "job" in next ? next.job : new Job(next.session, next.cast, this.connection.events.onWarning);
    this.#running.add(job);
    try {
      if (job.cancellation) throw job.cancellation;
      await runWith(job.context, () => this.#run(job));
    } catch (error) {
      const { cancellation } = job;
      if (job.isCast && cancellation) this.connection.posts.drops.report("cast", this.to, cancellation.message);
      else job.fail(error, job.isOneWay && cancellation ? { details: { unhandled: true } } : {});
    } finally {
      this.#running.delete(job);
      if ("job" in next) next.onEnd();
      this.changes.notify();
      void this.#beginJobs();
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }
}

/** Begins a client's runs one at a time, so that the node knows which of them a blocking handler holds up. */
export class Starter {
  #last: Promise<unknown> = Promise.resolve();

  /** Calls `handler`, unless the node has taken the run back. A node that wants to know has set `announces`. */
  async run<T>(job: Job, announces: boolean | undefined, handler: () => T): Promise<T> {
    const begun = this.#last.then(async () => {
      await job.route.session.heardRecently();
      await job.route.session.heardRecently(); // the loop may have been blocked during the first request
      job.context.signal.throwIfAborted();
      if (announces) await job.announce();
      return { outcome: handler() }; // the next run waits only for the synchronous part
    });
    this.#last = begun.catch(() => {});
    return (await begun).outcome;
  }
}
