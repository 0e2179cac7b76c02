// The connections to one node, with the calls that are open on them in both directions.

import { FdnError, fromWire } from "./errors.js";
import { Barrier } from "./handover.js";
import { type Greeting, Link, type LinkEvents, type NodeIdentity, type Queued } from "./link.js";
import type { Offer, Registration } from "./offer.js";
import { Job } from "./serving.js";
import { Inflow, Outflow, WINDOW } from "./streams.js";
import { Changes, endsWithin, watch } from "./time.js";
import { timeUntilYield } from "./timers.js";
import { encode } from "./values.js";
import { type Channel, type Id, type Incoming, Kind, Meta, type MetaMap, newId } from "./wire.js";

const YEAR_MS = 365 * 86_400_000;
const FRESH_MS = 500; // well below the silence after which a node takes a run back
const RETIREMENT_MS = 30_000; // for which a former node may stall before it has confirmed the last messages

export interface Request {
  to: string;
  channel: Channel;
  body: Uint8Array;
  deadline: number;
  signal?: AbortSignal | undefined;
  meta?: MetaMap;
  /** EVENT for a publication that awaits its ACK. The default is CALL. */
  kind?: number;
  /** Whether the body leaves in pieces. */
  isInPieces?: boolean;
  /** Whether the answer may be a stream. */
  readsStream?: boolean;
  /** Whether the request only waits, and is repeated at the next node. */
  isPoll?: boolean;
}

/** An open request of this client. */
export interface Call {
  answer: Inflow;
  /** Ends the call, and tells the node if it has not answered. */
  close(error?: FdnError): void;
}

interface OpenCall extends Call {
  envelope: Queued;
  pieces: Outflow | undefined;
  isPoll: boolean;
}

export interface SessionEvents extends Pick<LinkEvents, "onLeftovers" | "onWarning"> {
  onLost(session: Session, error: FdnError): void;
  onDraining(session: Session, isStopping: boolean): void;
  barrierFor(session: Session, channel: Channel, target: string): Barrier | undefined;
  onBarrierChange(): void;
}

export class Session {
  identity: NodeIdentity = { node: "", name: "", endpoints: {} };
  /** Why the connection was lost. */
  failure: FdnError | undefined;
  /** Whether the client leaves this node by making before breaking. */
  isHandingOver = false;
  /** The time until which new messages wait, because the node has restarted and their receivers are returning. */
  pausedUntil = 0;
  readonly endpoint: string;
  readonly barriers = new Map<Channel, Barrier>();
  readonly #greeting: Greeting;
  readonly #events: SessionEvents;
  readonly #links = new Map<Channel, Link>();
  readonly #calls = new Map<Id, OpenCall>();
  readonly #jobs = new Map<Id, Job>();
  readonly #registrations = new Map<Id, Registration>();
  readonly #changes = new Changes();
  #isOver = false;
  #askedAt = Number.NEGATIVE_INFINITY;

  constructor(endpoint: string, greeting: Greeting, events: SessionEvents) {
    this.endpoint = endpoint;
    this.#greeting = greeting;
    this.#events = events;
  }

  async dial(): Promise<this> {
    this.identity = await this.link("coordination").welcomed;
    return this;
  }

  get links(): Link[] {
    return [...this.#links.values()];
  }

  /** Returns whether an address leads to this session's node. */
  isAt(endpoint: string): boolean {
    return endpoint === this.endpoint || endpoint === this.identity.endpoints.coordination;
  }

  /** Returns a channel's connection, and dials it at the first use. */
  link(channel: Channel): Link {
    let link = this.#links.get(channel);
    if (!link) {
      const endpoint = channel === "coordination" ? this.endpoint : (this.identity.endpoints[channel] ?? "");
      const [formerNode = this.identity.node] = this.#greeting.former.get(channel) ?? [];
      link = new Link(endpoint, channel, this.#greeting, formerNode !== this.identity.node, {
        onLeftovers: this.#events.onLeftovers,
        onWarning: this.#events.onWarning,
        barrierFor: (target) => this.#events.barrierFor(this, channel, target),
        onEnvelope: (from, envelope) => this.#take(from, envelope),
        onLost: (error) => this.#lose(error),
      });
      const fencedUntil = formerNode === this.identity.node ? 0 : this.#greeting.fencedUntil.get(channel);
      link.fenceUntil(Math.max(fencedUntil ?? 0, this.pausedUntil));
      this.#links.set(channel, link);
    }
    return link;
  }

  open(request: Request): Call {
    const { to, body, kind = Kind.CALL } = request;
    const link = this.link(request.channel);
    const id = newId();
    const meta = new Map(request.meta);
    if (request.readsStream) meta.set(Meta.WINDOW, WINDOW);
    if (request.isInPieces) meta.set(Meta.REQUEST_STREAM, true);
    const blockedMs = timeUntilYield(); // the request cannot leave in this time, so its timeout does not run
    const deadline = () => Math.min(request.deadline + blockedMs(), performance.now() + YEAR_MS);
    const envelope: Queued = { kind, to, id, meta, deadline, body: request.isInPieces ? undefined : body };
    const pieces = request.isInPieces ? new Outflow(link, id, "request", [0, 0]) : undefined;
    const answer = new Inflow(link, id, "reply");
    const close = (error?: FdnError): void => {
      if (!this.#calls.delete(id)) return;
      if (!answer.isEnded && envelope.isSent && kind === Kind.CALL) link.send({ kind: Kind.CANCEL, id });
      envelope.isDropped = true;
      answer.abort(error);
      pieces?.stop();
      stopWatching();
      this.#changes.notify();
    };
    const onLimit = (error: FdnError): void => {
      stopWatching();
      if (request.signal?.aborted || deadline() <= performance.now()) close(error);
      else stopWatching = watch(to, deadline(), request.signal, onLimit);
    };
    let stopWatching = watch(to, request.deadline, request.signal, onLimit);
    this.#calls.set(id, { answer, close, envelope, pieces, isPoll: request.isPoll === true });
    link.send(envelope);
    void pieces?.sendPieces(body).then((isComplete) => isComplete && pieces.end());
    return { answer, close };
  }

  subscribe(registration: Registration, body: Uint8Array): void {
    const { id, to, channel } = registration.offer;
    this.#registrations.set(id, registration);
    this.link(channel).send({ kind: Kind.SUBSCRIBE, to, id, body });
  }

  /** Sends UNSUBSCRIBE. The registration still gets the messages that precede the reply to a ping behind it. */
  async unsubscribe({ id, channel }: Offer): Promise<void> {
    const registration = this.#registrations.get(id);
    if (!registration || registration.isWithdrawn) return;
    registration.isWithdrawn = true;
    const link = this.link(channel);
    await link.afterItems(() => link.send({ kind: Kind.UNSUBSCRIBE, id }));
    void link.ping().then(() => this.#end(registration));
  }

  /** Waits for a recent answer of the node. A thawed process may read a run before it learns that it has lost it. */
  async heardRecently(): Promise<void> {
    if (performance.now() - this.#askedAt <= FRESH_MS) return;
    this.#askedAt = performance.now();
    await this.link("coordination").ping();
  }

  /** Pings behind the unconfirmed messages. It waits while the node makes progress, and for `patienceMs` without any. */
  async confirm(patienceMs: number): Promise<boolean> {
    const links = this.links.filter((it) => !it.isConfirmed);
    const confirmed = Promise.all(links.map((it) => it.ping()));
    let aliveAt = performance.now();
    const leftMs = () => Math.max(aliveAt, ...links.map((it) => it.progressAt)) + patienceMs - performance.now();
    while (links.length) {
      const waitMs = Math.min(leftMs(), patienceMs / 4);
      const dueAt = performance.now() + waitMs;
      if (await endsWithin(confirmed, waitMs)) break;
      aliveAt = Math.min(aliveAt + performance.now() - dueAt, performance.now()); // this program's pause is no stall
      if (leftMs() <= 0) return false;
      // JavaScript cannot see how far a large message has come. The node's answer on `coordination` stands in for that.
      if (links.filter((it) => it.isInTransit()).length) {
        void this.link("coordination")
          .ping()
          .then(() => {
            aliveAt = performance.now();
          });
      }
    }
    return true;
  }

  /** Leaves a node when the work under way has ended. With `isHandingOver`, the node first sends each END. */
  async retire(): Promise<void> {
    const registrations = () => [...this.#registrations.values()];
    const isIdle = () => !this.#jobs.size && [...this.#calls.values()].every((it) => it.isPoll);
    if (this.isHandingOver) {
      await Promise.all(this.links.slice(1).map((link) => this.#keepOrder(link)));
      await this.#changes.until(() => registrations().every((it) => it.isEnded));
    } else {
      for (const { offer } of registrations()) if (!offer.failsOnUnsubscribe) void this.unsubscribe(offer);
    }
    do {
      await this.#changes.until(isIdle);
      await Promise.all(registrations().map(({ offer }) => this.unsubscribe(offer)));
    } while ((await this.confirm(RETIREMENT_MS)) && !(isIdle() && this.links.every((it) => it.isConfirmed)));
    await this.leave(new FdnError("unreachable", `${this.endpoint} drains`), !this.isHandingOver);
  }

  async #keepOrder(link: Link): Promise<void> {
    const barrier = new Barrier(link);
    this.barriers.set(link.channel, barrier);
    await barrier.follow(this.#events.onBarrierChange);
  }

  #end(registration: Registration): void {
    const { id } = registration.offer;
    if (registration.isWithdrawn && this.#registrations.get(id) === registration) this.#registrations.delete(id);
    registration.end();
    this.#changes.notify();
  }

  /** Says BYE, and fails what is still open. */
  async leave(error: FdnError, hasMoved = false): Promise<void> {
    if (this.#isOver) return;
    this.#isOver = true;
    this.#failAll(error);
    // `coordination` goes last, because its end tells the node that a worker is lost.
    const [coordination, ...others] = this.#links.values();
    await Promise.all(others.map((link) => link.leave(hasMoved)));
    await coordination?.leave(hasMoved);
  }

  #lose(error: FdnError): void {
    if (this.#isOver) return;
    this.#isOver = true;
    this.failure = error;
    for (const [channel, link] of this.#links) {
      if (link.hasPosts) this.#greeting.former.set(channel, [this.identity.node, link.epoch]);
      const { retransmitsUntil } = link;
      if (retransmitsUntil && error.details.is_closed) this.#greeting.fencedUntil.set(channel, retransmitsUntil);
      link.close();
    }
    this.#failAll(error);
    this.#events.onLost(this, error);
  }

  #failAll({ code, message }: FdnError): void {
    for (const call of this.#calls.values()) {
      const hint = call.envelope.isSent ? "the request may have been carried out" : "the request was not sent";
      call.close(
        new FdnError(code === "cancelled" ? code : "unreachable", message, { hint, retryable: !call.envelope.isSent }),
      );
    }
    for (const job of this.#jobs.values()) job.cancel(new FdnError("cancelled", message));
    this.#jobs.clear();
    for (const registration of this.#registrations.values()) registration.end(true);
    this.#registrations.clear();
    this.#changes.notify();
  }

  #take(link: Link, envelope: Incoming): void {
    const { kind, to, id } = envelope;
    if (this.#isOver) return;
    if (kind === Kind.CALL || kind === Kind.CAST) this.#serve(link, envelope);
    else if (kind === Kind.CANCEL)
      this.#jobs.get(id)?.cancel(new FdnError("cancelled", "the node has cancelled the call"));
    else if (kind === Kind.EVENT) this.#deliver(link, this.#registrations.get(id), envelope);
    else if (kind === Kind.CREDIT)
      (to === "request" ? this.#calls.get(id)?.pieces : this.#jobs.get(id)?.reply)?.grant(envelope.value());
    else if (kind === Kind.CORE && to === "fdn.draining")
      this.#events.onDraining(this, Object(envelope.value()).stopping === true);
    else if (kind === Kind.CORE) this.#answerQuestion(link, envelope);
    else if (kind === Kind.ITEM || kind === Kind.END) this.#takeItem(envelope);
    else if (kind === Kind.REPLY || kind === Kind.ERROR || kind === Kind.ACK) this.#takeAnswer(envelope);
  }

  /** Answers a mark, or the question for a holdup. */
  #answerQuestion(link: Link, envelope: Incoming): void {
    const { to, id } = envelope;
    const registration = this.#registrations.get(id);
    if (!registration) return;
    const { backlog } = registration.offer;
    const value = envelope.value();
    const answer = (body: unknown) => link.send({ kind: Kind.CORE, to, id, body: encode(body) });
    if (to === "fdn.mark") registration.inTurn(() => backlog.addMark(() => answer(value)));
    else if (to === "fdn.holdup") answer(backlog.holdup(Number(value)));
  }

  #takeItem(envelope: Incoming): void {
    if (envelope.to === "request") this.#jobs.get(envelope.id)?.request?.put(envelope);
    else this.#takeAnswer(envelope);
  }

  #takeAnswer(envelope: Incoming): void {
    const call = this.#calls.get(envelope.id);
    const registration = this.#registrations.get(envelope.id);
    if (call) {
      call.answer.put(envelope);
      if (call.answer.isEnded) call.close();
    } else if (registration && envelope.kind === Kind.REPLY) {
      registration.offer.onConfirmed(registration, envelope.value());
    } else if (registration && envelope.kind === Kind.END) {
      this.#end(registration);
    } else if (registration && envelope.kind === Kind.ERROR) {
      this.#registrations.delete(envelope.id);
      registration.offer.onRefused(registration, fromWire(envelope.value()));
      this.#end(registration);
    } else if (envelope.id === 0 && envelope.kind === Kind.ERROR) {
      this.#events.onWarning(fromWire(envelope.value()));
    }
  }

  #serve(link: Link, envelope: Incoming): void {
    const named = [...this.#registrations.values()].filter(({ offer }) => offer.channel === "data");
    const registration = named.findLast(({ offer }) => offer.to === envelope.to);
    if (envelope.kind === Kind.CAST) {
      this.#deliver(link, registration, envelope);
      return;
    }
    const job = new Job(this, envelope, this.#events.onWarning);
    if (!registration) {
      job.fail(new FdnError("not_found", `this client does not serve ${envelope.to}`));
      return;
    }
    this.#jobs.set(envelope.id, job);
    registration.inTurn(async () => {
      await registration.offer.onCall(job);
      this.#jobs.delete(envelope.id);
      this.#changes.notify();
    });
  }

  /** Passes on a cast or an event, which needs this session no further. */
  #deliver(link: Link, registration: Registration | undefined, post: Incoming): void {
    if (registration?.isWithdrawn) link.onProgress();
    registration?.inTurn((wasKept) => registration.offer.onPost(post, registration, wasKept));
  }
}
