// Subscriptions and durable consumers: sections 4.5 and 4.24.

import type { Connection } from "./connection.js";
import type { FdnError } from "./errors.js";
import { Offer } from "./offer.js";
import type { Context } from "./serving.js";
import type { Session } from "./session.js";
import { Changes, type Duration, type Limits } from "./time.js";
import { type Incoming, Meta } from "./wire.js";

export interface Event<T = unknown> {
  subject: string;
  payload: T;
  headers: Readonly<Record<string, string>>;
  /** The id of the publishing node. */
  origin: string;
  /** The number of events that were dropped before this one; -1 after a change of node, when it is unknown. */
  missed: number;
}

export interface SubscribeOptions extends Limits {
  /** The queue group. Each event reaches one of its members. */
  queue?: string;
  /** The number of unread events above which the oldest is dropped. The default is 4096. */
  queueMax?: number;
}

/** Iterate over it with `for await`. Leaving the loop stops the subscription. */
export interface Subscription<T = unknown> extends AsyncIterable<Event<T>>, AsyncDisposable {
  /** The names of the members that had not learnt of the subscription when `subscribe` resolved. */
  readonly unconfirmed: readonly string[];
  stop(): Promise<void>;
}

export interface DurableEvent<T = unknown> extends Context {
  subject: string;
  payload: T;
  stream: string;
  /** The event's number in its stream. Use it to recognise a redelivery. */
  sequence: number;
  /** The number of this delivery, from 1. */
  attempt: number;
  /** When the stream stored the event. */
  at: Date;
  /** The publisher's `id`, or empty. */
  id: string;
  key: string | Uint8Array | null;
}

export interface ConsumeOptions extends Limits {
  /** The durable group, which keeps its position. Its members share the events. */
  group: string;
  /** The number of handlers at once. The default is 1. */
  concurrency?: number;
  /** The payload field whose equal values keep their order. The default is the publisher's `key`. */
  orderedBy?: string;
  /** The number of further deliveries after an error, before the event becomes a dead letter. */
  retries?: number;
  /** The first pause before a retry. */
  backoff?: Duration;
  /** Where a new group starts. The default is the oldest event. */
  since?: Date | "now";
}

export class Inbox<T> extends Offer implements Subscription<T> {
  unconfirmed: readonly string[] = [];
  readonly #events: Incoming[] = [];
  readonly #missed = new WeakMap<Incoming, number>();
  readonly #changes = new Changes();
  readonly #queueMax: number;
  #dropped = 0; // before the first unread event
  #moves = 0;
  #hasGap = false;
  #isEnded = false;

  constructor(connection: Connection, pattern: string, { queue, queueMax = 4096 }: SubscribeOptions) {
    super(connection, "events", pattern, { queue });
    this.#queueMax = queueMax;
    const end = () => {
      this.#isEnded = true;
      this.#changes.notify();
    };
    this.closed.then(end, end);
  }

  override moveTo(session: Session): void {
    this.#hasGap = this.#moves++ > 0;
    super.moveTo(session);
  }

  override onEvent(event: Incoming): void {
    this.#missed.set(event, this.#hasGap ? -1 : Number(event.meta.get(Meta.MISSED) ?? 0));
    this.#hasGap = false;
    this.#events.push(event);
    this.backlog.onQueued();
    if (this.#events.length > this.#queueMax) {
      this.#drop(this.#events.shift() as Incoming);
      this.backlog.onTaken(true);
    }
    this.#changes.notify();
  }

  async *[Symbol.asyncIterator](): AsyncIterator<Event<T>> {
    try {
      while (true) {
        await this.#changes.until(() => this.#events.length || this.#isEnded);
        const next = this.#events.shift();
        if (!next && this.#isEnded) return await this.closed;
        if (next) this.backlog.onTaken();
        const event = next && this.#open(next);
        if (event) yield event;
      }
    } finally {
      await this.stop();
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  #open(event: Incoming): Event<T> | undefined {
    try {
      const payload = event.value() as T;
      const headers = (event.meta.get(Meta.HEADERS) ?? {}) as Record<string, string>;
      const missed = this.#missedBefore(event);
      this.#dropped = 0;
      return { subject: event.to, payload, headers, origin: String(event.meta.get(Meta.ORIGIN) ?? ""), missed };
    } catch (error) {
      this.#drop(event);
      this.connection.events.onWarning(error as FdnError);
      return undefined;
    }
  }

  #missedBefore(event: Incoming): number {
    const missed = this.#missed.get(event) ?? 0;
    return missed < 0 || this.#dropped < 0 ? -1 : missed + this.#dropped;
  }

  #drop(event: Incoming): void {
    const before = this.#missedBefore(event);
    this.#dropped = before < 0 ? -1 : before + 1;
  }
}
