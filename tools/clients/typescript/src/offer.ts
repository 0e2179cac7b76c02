// What a client asks of each node that it meets: a subscription, a service, a worker or a durable consumer.

import type { Connection } from "./connection.js";
import { Unreported } from "./deliveries.js";
import { FdnError } from "./errors.js";
import { Backlog } from "./flows.js";
import type { Job } from "./serving.js";
import type { Session } from "./session.js";
import { Changes, deadlineOf, type Limits, onAbort, within } from "./time.js";
import { encode } from "./values.js";
import { type Channel, type Incoming, Kind, newId } from "./wire.js";

const CONFIRMATION_MS = 30_000;
const PAUSE_MS = 100;
const PAUSE_MS_MAX = 5000;
const LOCAL = new Set(["conflict", "overloaded"]); // refusals that say nothing of other nodes
const FINAL = new Set(["denied", "not_found"]);

/** An offer at one node. During a move, it keeps its messages until the registrations at the former nodes have ended. */
export class Registration {
  isConfirmed = false;
  /** Whether the client has sent a plain UNSUBSCRIBE. */
  isWithdrawn = false;
  /** Whether the node sends no further message. */
  isEnded = false;
  /** Whether the node has asked to be left before the next node has confirmed the offer. */
  isHurried = false;
  /** Whether events may be missing before this registration's next event. */
  hasGap = false;
  readonly unreported = new Unreported((upTo) => {
    this.session.link("events").send({ kind: Kind.HANDLED, id: this.offer.id, body: encode(upTo) });
    this.session.onSettled();
  });
  #isDraining = false;
  #kept: ((wasKept: boolean) => void)[] | undefined = []; // the node's window bounds them

  constructor(
    readonly offer: Offer,
    readonly session: Session,
  ) {}

  /** Whether the node may still await the report of an event. */
  get owesReports(): boolean {
    return !this.isWithdrawn && (this.unreported.size > 0 || Boolean(this.#kept?.length));
  }

  inTurn(deliver: (wasKept: boolean) => void): void {
    if (this.#kept) this.#kept.push(deliver);
    else deliver(false);
  }

  release(): void {
    const kept = this.#kept ?? [];
    this.#kept = undefined;
    for (const deliver of kept) deliver(true);
    this.session.onSettled();
  }

  drain(): void {
    if (this.#isDraining || this.isEnded || this.isWithdrawn) return;
    this.#isDraining = true;
    this.session.link(this.offer.channel).send({ kind: Kind.UNSUBSCRIBE, to: "drain", id: this.offer.id });
  }

  end(isLost = false): void {
    if (this.isEnded) return;
    this.isEnded = true;
    this.offer.onEnded(this, isLost);
  }
}

export class Offer {
  readonly id = newId();
  /** Resolves when the offer has stopped, and rejects when a node has ended it. */
  readonly closed: Promise<void>;
  readonly backlog = new Backlog();
  protected readonly connection: Connection;
  protected readonly changes = new Changes();
  readonly #options: Record<string, unknown>;
  /** The registrations whose messages are still to come, oldest first. The first one delivers. */
  #registrations: Registration[] = [];
  #latest: Registration | undefined;
  #end!: (error?: FdnError) => void;
  #confirm: ((answer: unknown) => void) | undefined;
  #refusals = 0; // in a row
  #wasConfirmed = false;
  #retry: NodeJS.Timeout | undefined;

  constructor(
    connection: Connection,
    readonly channel: Channel,
    readonly to: string,
    options: Record<string, unknown>,
  ) {
    this.connection = connection;
    this.#options = options;
    encode(options); // refuses a value that cannot be sent
    this.closed = new Promise((resolve, reject) => {
      this.#end = (error) => (error ? reject(error) : resolve());
    });
    this.closed.catch(() => {}); // the event `warning` tells it too
  }

  /** Whether the node fails the open calls at UNSUBSCRIBE, as it does for a service. */
  get failsOnUnsubscribe(): boolean {
    return false;
  }

  /** Whether the offer has options that only a node with the feature `instances` reads. */
  get needsInstances(): boolean {
    return this.failsOnUnsubscribe && (this.#options.labels ?? this.#options.weight) !== undefined;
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
    connection.backlogs.add(this);
    if (connection.session) this.moveTo(connection.session);
    try {
      const answer = await within(this.to, Promise.race([confirmed, this.closed]), deadline, signal);
      const stopListening = signal && onAbort(signal, () => this.stop());
      if (stopListening) this.closed.then(stopListening, stopListening);
      return answer;
    } catch (error) {
      void this.stop();
      throw error;
    } finally {
      this.#confirm = undefined;
    }
  }

  async stop(): Promise<void> {
    await this.withdraw();
    this.#end();
  }

  /** Stops for the client's `close`, and resolves when the messages under way are handled. */
  finish(): Promise<void> {
    return this.stop();
  }

  /** Ends the offer at once, and counts its backlog. */
  abandon(_reason: string): void {}

  /** Leaves a group's unread at-least-once events to one node, or to all, which give them to another member. */
  giveBack(_from?: Registration): void {}

  /** Gives a stopping node's events back, if the next node has confirmed the offer. */
  hurry(registration: Registration): void {
    if (registration !== this.#latest && this.#latest?.isConfirmed) this.giveBack(registration);
    else registration.isHurried = true;
  }

  moveTo(session: Session): void {
    clearTimeout(this.#retry);
    const former = this.#latest;
    const registration = new Registration(this, session);
    this.#latest = registration;
    if (former && !former.session.isHandingOver) former.end(true);
    // A stream keeps a consumer's events, and two members of its group would take them out of order.
    if (this.to.startsWith("fdn.durable.")) former?.drain();
    const isHandedOver = !this.isQuiet && this.channel === "events";
    registration.hasGap = former !== undefined && this.isQuiet;
    if (this.#registrations.push(registration) === 1) registration.release();
    // A node takes a confirmed offer beyond its limits. It refuses such a key among a worker's options.
    const moved = isHandedOver || (this.#wasConfirmed && this.failsOnUnsubscribe);
    const resumed = this.#wasConfirmed && this.channel === "events";
    session.subscribe(registration, encode({ ...this.#options, ...(moved && { moved }), ...(resumed && { resumed }) }));
  }

  onConfirmed(registration: Registration, answer: unknown): void {
    registration.isConfirmed = true;
    this.#wasConfirmed = true;
    this.#refusals = 0;
    this.#confirm?.(answer);
    for (const former of this.#registrations.slice(0, this.#registrations.indexOf(registration) + 1)) {
      if (former === registration) continue;
      former.drain();
      if (former.isHurried) this.giveBack(former);
    }
  }

  onEnded(registration: Registration, isLost: boolean): void {
    const at = this.#registrations.indexOf(registration);
    const next = this.#registrations[at + 1];
    if (next && (isLost || !next.isConfirmed)) next.hasGap = true;
    // The former nodes need not wait for a confirmation that will not come. The client may have to return to one.
    if (isLost) for (const former of this.#registrations.slice(0, at)) former.drain();
    while (this.#registrations[0]?.isEnded) {
      this.#registrations.shift();
      this.#registrations[0]?.release();
    }
    this.changes.notify();
  }

  /** An offer that a node has taken before tries the other nodes without end. A new worker tries once for each seed. */
  onRefused(registration: Registration, error: FdnError): void {
    const { connection } = this;
    if (registration !== this.#latest || !connection.offers.has(this)) return;
    this.#refusals += 1;
    const triesAgain = this.#confirm
      ? this.to.startsWith("fdn.") && LOCAL.has(error.code) && this.#refusals < connection.seedCount
      : !registration.isConfirmed && !FINAL.has(error.code);
    if (triesAgain) {
      this.#retry = setTimeout(() => this.#tryAgain(), Math.min(PAUSE_MS * 2 ** this.#refusals, PAUSE_MS_MAX));
    } else {
      void this.withdraw();
      this.#end(error);
    }
    if (!this.#confirm && (!triesAgain || this.#refusals === 1)) connection.events.onWarning(error);
  }

  async #tryAgain(): Promise<void> {
    const refusing = this.#latest?.session;
    await this.connection.moveOn();
    const isStill = refusing === this.connection.session && refusing === this.#latest?.session;
    if (refusing && isStill && this.connection.offers.has(this)) this.moveTo(refusing);
  }

  /** Takes a cast or an event. With `wasKept`, it is one of many that arrive at once. */
  onPost(_post: Incoming, _from: Registration, _wasKept: boolean): void {}

  async onCall(_job: Job): Promise<void> {}

  /** Whether no node sends a further message. */
  protected get isQuiet(): boolean {
    return !this.#registrations.length;
  }

  /** Asks the nodes for their remaining messages. Resolves after the last one. */
  protected async drainNodes(): Promise<void> {
    await this.connection.confirm(); // UNSUBSCRIBE would overtake this client's own messages
    this.#beginDrain();
    await this.changes.until(() => this.isQuiet);
  }

  /** Stops the offer, but keeps its registrations for reports, until `withdraw`. */
  protected stopReceiving(): void {
    this.#beginDrain();
    this.#end();
  }

  #beginDrain(): void {
    this.#forget();
    for (const registration of this.#registrations) registration.drain();
  }

  protected async withdraw(): Promise<void> {
    this.#forget();
    await Promise.all(this.connection.sessions.map((it) => it.unsubscribe(this)));
  }

  #forget(): void {
    clearTimeout(this.#retry);
    this.connection.offers.delete(this);
  }
}
