// What a client asks of each node that it meets: a subscription, a service, a worker or a durable consumer.

import type { Connection } from "./connection.js";
import { FdnError } from "./errors.js";
import { Backlog } from "./flows.js";
import type { Job } from "./serving.js";
import { newId, type Session } from "./session.js";
import { deadlineOf, type Limits, within } from "./time.js";
import { encode } from "./values.js";
import type { Channel, Incoming } from "./wire.js";

const CONFIRMATION_MS = 30_000;
const PAUSE_MS = 100;
const PAUSE_MS_MAX = 5000;
const LOCAL = new Set(["conflict", "overloaded"]); // refusals that say nothing of other nodes
const FINAL = new Set(["denied", "not_found"]);

export class Offer {
  readonly id = newId();
  readonly body: Uint8Array;
  /** Resolves when the offer has stopped, and rejects when a node has ended it. */
  readonly closed: Promise<void>;
  readonly backlog = new Backlog();
  protected readonly connection: Connection;
  #end!: (error?: FdnError) => void;
  #confirm: ((answer: unknown) => void) | undefined;
  #session: Session | undefined;
  #isConfirmed = false; // by the present node
  #refusals = 0; // in a row
  #retry: NodeJS.Timeout | undefined;

  constructor(
    connection: Connection,
    readonly channel: Channel,
    readonly to: string,
    options: Record<string, unknown>,
  ) {
    this.connection = connection;
    this.body = encode(options);
    this.closed = new Promise((resolve, reject) => {
      this.#end = (error) => (error ? reject(error) : resolve());
    });
    this.closed.catch(() => {}); // the event `warning` tells it too
  }

  /** Whether the node fails the open calls at UNSUBSCRIBE, as it does for a service. */
  get failsOnUnsubscribe(): boolean {
    return false;
  }

  /** Subscribes, and resolves to the node's answer. */
  async start({ timeout = CONFIRMATION_MS, signal }: Limits): Promise<unknown> {
    const { connection } = this;
    const deadline = deadlineOf(timeout);
    if (connection.isClosed) await connection.ready(deadline);
    if (this.channel === "data" && [...connection.offers].some((it) => it.channel === "data" && it.to === this.to)) {
      throw new FdnError("conflict", `this client serves ${this.to} already`, { hint: "stop it first" });
    }
    const confirmed = new Promise((resolve) => {
      this.#confirm = resolve;
    });
    connection.offers.add(this);
    if (connection.session) this.moveTo(connection.session);
    try {
      const answer = await within(this.to, Promise.race([confirmed, this.closed]), deadline, signal);
      signal?.addEventListener("abort", () => this.stop(), { once: true });
      return answer;
    } catch (error) {
      this.withdraw();
      throw error;
    } finally {
      this.#confirm = undefined;
    }
  }

  async stop(): Promise<void> {
    this.withdraw();
    this.#end();
  }

  moveTo(session: Session): void {
    clearTimeout(this.#retry);
    this.#session = session;
    this.#isConfirmed = false;
    session.subscribe(this);
  }

  onConfirmed(answer: unknown): void {
    this.#isConfirmed = true;
    this.#refusals = 0;
    this.#confirm?.(answer);
  }

  /** An offer that a node has taken before tries the other nodes without end. A new worker tries once for each seed. */
  onRefused(error: FdnError): void {
    const { connection } = this;
    this.#refusals += 1;
    const triesAgain = this.#confirm
      ? this.to.startsWith("fdn.") && LOCAL.has(error.code) && this.#refusals < connection.seedCount
      : !this.#isConfirmed && !FINAL.has(error.code);
    if (triesAgain) {
      this.#retry = setTimeout(() => this.#tryAgain(), Math.min(PAUSE_MS * 2 ** this.#refusals, PAUSE_MS_MAX));
    } else {
      this.withdraw();
      this.#end(error);
    }
    if (!this.#confirm && (!triesAgain || this.#refusals === 1)) connection.events.onWarning(error);
  }

  async #tryAgain(): Promise<void> {
    const refusing = this.#session;
    await this.connection.moveOn();
    const isStill = refusing === this.connection.session && refusing === this.#session;
    if (refusing && isStill && this.connection.offers.has(this)) this.moveTo(refusing);
  }

  onEvent(_event: Incoming): void {}

  async onJob(_job: Job): Promise<void> {}

  protected withdraw(): void {
    clearTimeout(this.#retry);
    this.connection.offers.delete(this);
    this.#session?.unsubscribe(this);
  }
}
