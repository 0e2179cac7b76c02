// The connections to one node, with the calls that are open on them in both directions.

import { FdnError, fromWire } from "./errors.js";
import { Barrier } from "./handover.js";
import { type Greeting, Link, type LinkEvents, type NodeIdentity, type Queued } from "./link.js";
import type { Offer, Registration } from "./offer.js";
import { Job } from "./serving.js";
import { Inflow, Outflow, type Route, WINDOW } from "./streams.js";
import { Changes, endsWithin, watch } from "./time.js";
import { timeUntilYield } from "./timers.js";
import { encode } from "./values.js";
import { type Channel, type Id, type Incoming, Kind, Meta, type MetaMap, newId } from "./wire.js";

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

export interface CallRoute extends Route {
  session: Session;
}

interface OpenCall extends Call {
  route: CallRoute;
  readsStream: boolean;
  envelope: Queued;
  pieces: Outflow | undefined;
  isPoll: boolean;
}

export interface SessionEvents extends Pick<LinkEvents, "onLeftovers" | "onWarning"> {
  onLost(session: Session, error: FdnError): void;
  onDraining(session: Session, isStopping: boolean): void;
  onWedged(session: Session): void;
  /** The node has refused a cast or an event. */
  onRefusedPost(error: FdnError): void;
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
  /** The sessions that were named to this node for its open calls, by the epoch of their `data` connection. */
  readonly #successors = new Map<number, Session>();
  /** The sessions from which calls may still move to this one. */
  readonly #predecessors = new Set<Session>();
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

  /** Whether the `data` connection has an open call, or may still bring one. */
  get hasCalls(): boolean {
    return (
      this.#jobs.size > 0 ||
      this.#calls.values().some((it) => it.route.link.channel === "data") ||
      this.#registrations.values().some((it) => it.offer.channel === "data" && !it.isEnded)
    );
  }

  /** Whether the node may hold casts or events from this client or for it. */
  get hasBacklogs(): boolean {
    return this.#registrations.size > 0 || this.links.some((it) => it.hasPosts);
  }

  /** Returns the targets of a channel's sent calls by their ids, without streams. */
  openCalls(channel: Channel): Map<Id, string> {
    const isOpen = (it: OpenCall) => it.route.link.channel === channel && it.envelope.isSent && !it.readsStream;
    return new Map(this.#calls.entries().flatMap(([id, it]) => (isOpen(it) ? [[id, it.envelope.to ?? ""]] : [])));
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
    const { to, body, kind = Kind.CALL, readsStream = false, isPoll = false } = request;
    const link = this.link(request.channel);
    const route: CallRoute = { session: this, link };
    const id = newId();
    let { meta } = request;
    if (readsStream) meta = new Map(meta).set(Meta.WINDOW, WINDOW);
    if (request.isInPieces) meta = new Map(meta).set(Meta.REQUEST_STREAM, true);
    const blockedMs = timeUntilYield(); // the request cannot leave in this time, so its timeout does not run
    const deadline = () => request.deadline + blockedMs();
    const envelope: Queued = { kind, to, id, meta, deadline, body: request.isInPieces ? undefined : body };
    const pieces = request.isInPieces ? new Outflow(route, id, "request", [0, 0]) : undefined;
    const answer = new Inflow(route, id, "reply");
    const close = (error?: FdnError): void => {
      if (!route.session.#calls.delete(id)) return;
      if (!answer.isEnded && envelope.isSent && kind === Kind.CALL) route.link.send({ kind: Kind.CANCEL, id });
      envelope.isDropped = true;
      answer.abort(error);
      pieces?.stop();
      stopWatching();
      route.session.#changes.notify();
    };
    const onLimit = (error: FdnError): void => {
      stopWatching();
      if (request.signal?.aborted || deadline() <= performance.now()) close(error);
      else stopWatching = watch(to, deadline(), request.signal, onLimit);
    };
    let stopWatching = watch(to, request.deadline, request.signal, onLimit);
    this.#calls.set(id, { answer, close, route, envelope, pieces, readsStream, isPoll });
    link.send(envelope);
    void pieces?.sendPieces(body).then((isComplete) => isComplete && pieces.end());
    return { answer, close };
  }

  subscribe(registration: Registration, body: Uint8Array): void {
    const { id, to, channel } = registration.offer;
    this.#registrations.set(id, registration);
    const link = this.link(channel);
    const envelope: Queued = { kind: Kind.SUBSCRIBE, to, id, body };
    if (registration.offer.needsInstances) {
      link.require("instances", () => {
        envelope.isDropped = true;
        const message = `the node at ${this.endpoint} would ignore the labels and the weight of ${to}`;
        const error = new FdnError("version_mismatch", message, { hint: "upgrade the node to fdn 0.7.0 or later" });
        queueMicrotask(() => this.#refuse(registration, error));
      });
    }
    link.send(envelope);
  }

  /** Tells the node where its open calls can go on. The `data` connection of `next` must have had its WELCOME. */
  nameNext(next: Session): void {
    const link = this.#links.get("data");
    if (!link || this.#isOver) return;
    const { epoch } = next.link("data");
    this.#successors.set(epoch, next);
    next.#predecessors.add(this);
    link.send({ kind: Kind.CORE, to: "fdn.next", body: encode([next.identity.node, epoch]) });
    void this.#changes.until(() => this.#isOver).then(() => next.#predecessors.delete(this));
  }

  /** Notes that a registration may owe no further report. */
  onSettled(): void {
    this.#changes.notify();
  }

  /** Sends UNSUBSCRIBE. The registration still gets the messages that precede the reply to a ping behind it. */
  async unsubscribe({ id, channel }: Offer, how: "" | "moved" = ""): Promise<void> {
    const registration = this.#registrations.get(id);
    if (!registration || registration.isWithdrawn) return;
    registration.isWithdrawn = true;
    const link = this.link(channel);
    await link.afterItems(() => link.send({ kind: Kind.UNSUBSCRIBE, to: how, id }));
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
    const isIdle = () =>
      !this.#jobs.size &&
      this.#calls.values().every((it) => it.isPoll) &&
      !this.#registrations.values().some((it) => it.owesReports);
    if (this.isHandingOver) {
      await Promise.all(this.links.slice(1).map((link) => this.#keepOrder(link)));
      await this.#changes.until(() => registrations().every((it) => it.isEnded));
    } else {
      for (const registration of registrations()) {
        const { offer } = registration;
        offer.giveBack(registration);
        if (!offer.failsOnUnsubscribe) void this.unsubscribe(offer, offer.channel === "events" ? "moved" : "");
      }
    }
    for (const former of this.#predecessors) await former.#changes.until(() => !former.hasCalls);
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

  /** Leaves the node as if it were lost. It drops the casts and events that it has not passed on. */
  abandon(error: FdnError): Promise<void> {
    this.failure = error;
    this.#noteFormer();
    return this.leave(error, true);
  }

  #noteFormer(): void {
    for (const [channel, link] of this.#links) {
      if (link.hasPosts) this.#greeting.former.set(channel, [this.identity.node, link.epoch]);
    }
  }

  #lose(error: FdnError): void {
    if (this.#isOver) return;
    this.#isOver = true;
    this.failure = error;
    this.#noteFormer();
    for (const [channel, link] of this.#links) {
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
    else if (kind === Kind.CORE && to === "fdn.wedged") this.#events.onWedged(this);
    else if (kind === Kind.CORE && to === "fdn.hurry") this.#hurry(link);
    else if (kind === Kind.CORE && to === "fdn.report") this.#report(link);
    else if (kind === Kind.CORE) this.#answerQuestion(link, envelope);
    else if (kind === Kind.END && envelope.meta.has(Meta.NEXT)) this.#moveCall(link, envelope);
    else if (kind === Kind.ITEM || kind === Kind.END) this.#takeItem(envelope);
    else if (kind === Kind.REPLY || kind === Kind.ERROR || kind === Kind.ACK) this.#takeAnswer(envelope);
  }

  /** Echoes a marker, and goes on with its call on the connection that the marker names: section 6.5. */
  #moveCall(link: Link, { to, id, meta }: Incoming): void {
    const job = to === "request" ? this.#jobs.get(id) : undefined;
    const call = to === "request" ? undefined : this.#calls.get(id);
    const route = (job ?? call)?.route;
    if (!route || job?.isAnswered) return; // the call's last frame replaces the echo
    const next = this.#successors.get(meta.get(Meta.NEXT) as number);
    if (!next || next.#isOver) {
      const error = new FdnError("unreachable", "the client has lost the node to which the call moves", {
        hint: "the request may have been carried out",
      });
      call?.close(error);
      job?.fail(error, { details: job.isOneWay ? { unhandled: true } : {} });
      job?.cancel(error);
      return;
    }
    link.send({ kind: Kind.END, to: job ? "" : "request", id, meta: new Map([[Meta.NEXT, ""]]) });
    route.session = next;
    route.link = next.link("data");
    if (job) next.#jobs.set(id, job);
    if (call) next.#calls.set(id, call);
    (job ? this.#jobs : this.#calls).delete(id);
    this.#changes.notify();
  }

  #registrationsAt({ channel }: Link): Registration[] {
    return [...this.#registrations.values().filter(({ offer }) => offer.channel === channel)];
  }

  #hurry(link: Link): void {
    for (const registration of this.#registrationsAt(link)) registration.offer.hurry(registration);
  }

  /** Tells the node each queue's length and drops, for `fdn clients`. */
  #report(link: Link): void {
    const rows = this.#registrationsAt(link).map(({ offer }) => [
      offer.id,
      offer.backlog.waiting,
      offer.backlog.dropped,
    ]);
    link.send({ kind: Kind.CORE, to: "fdn.report", body: encode(rows) });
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
      this.#refuse(registration, fromWire(envelope.value()));
    } else if (envelope.id === 0 && envelope.kind === Kind.ERROR) {
      this.#events.onRefusedPost(fromWire(envelope.value()));
    }
  }

  #refuse(registration: Registration, error: FdnError): void {
    if (!this.#registrations.delete(registration.offer.id)) return;
    registration.offer.onRefused(registration, error);
    this.#end(registration);
  }

  #serve(link: Link, envelope: Incoming): void {
    let registration: Registration | undefined; // the newest for the target
    for (const it of this.#registrations.values()) {
      if (it.offer.to === envelope.to && it.offer.channel === "data") registration = it;
    }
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
      job.route.session.#jobs.delete(envelope.id);
      job.route.session.#changes.notify();
    });
  }

  /** Passes on a cast or an event, which needs this session no further. */
  #deliver(link: Link, registration: Registration | undefined, post: Incoming): void {
    if (registration?.isWithdrawn) link.onProgress();
    registration?.inTurn((wasKept) => registration.offer.onPost(post, registration, wasKept));
  }
}
