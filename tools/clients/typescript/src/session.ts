// The connections to one node, with the calls that are open on them in both directions.

import { FdnError, fromWire } from "./errors.js";
import { type Greeting, Link, type NodeIdentity, type Queued } from "./link.js";
import type { Offer } from "./offer.js";
import { Job } from "./serving.js";
import { Inflow, Outflow, WINDOW } from "./streams.js";
import { Changes, watch } from "./time.js";
import { encode } from "./values.js";
import { type Channel, type Id, type Incoming, Kind, Meta, type MetaMap } from "./wire.js";

const YEAR_MS = 365 * 86_400_000;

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

export interface SessionEvents {
  onLost(session: Session, error: FdnError): void;
  onDraining(session: Session): void;
  onWarning(error: FdnError): void;
}

let lastId = Math.floor(Math.random() * 2 ** 30);

/** Returns an id that no call, subscription or service of this process has. */
export const newId = (): number => ++lastId;

export class Session {
  identity: NodeIdentity = { node: "", name: "", endpoints: {} };
  /** Why the connection was lost. */
  failure: FdnError | undefined;
  readonly endpoint: string;
  readonly #greeting: Greeting;
  readonly #events: SessionEvents;
  readonly #links = new Map<Channel, Link>();
  readonly #calls = new Map<Id, OpenCall>();
  readonly #jobs = new Map<Id, Job>();
  readonly #offers = new Map<Id, Offer>();
  readonly #changes = new Changes();
  #isOver = false;

  constructor(endpoint: string, greeting: Greeting, events: SessionEvents) {
    this.endpoint = endpoint;
    this.#greeting = greeting;
    this.#events = events;
  }

  async dial(): Promise<this> {
    this.identity = await this.link("coordination").welcomed;
    return this;
  }

  /** Returns a channel's connection, and dials it at the first use. */
  link(channel: Channel): Link {
    let link = this.#links.get(channel);
    if (!link) {
      const endpoint = channel === "coordination" ? this.endpoint : (this.identity.endpoints[channel] ?? "");
      link = new Link(endpoint, channel, this.#greeting, {
        onEnvelope: (from, envelope) => this.#take(from, envelope),
        onLost: (error) => this.#lose(error),
      });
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
    const deadline = Math.min(request.deadline, performance.now() + YEAR_MS);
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
    const stopWatching = watch(to, request.deadline, request.signal, close);
    this.#calls.set(id, { answer, close, envelope, pieces, isPoll: request.isPoll === true });
    link.send(envelope);
    void pieces?.sendPieces(body).then((isComplete) => isComplete && pieces.end());
    return { answer, close };
  }

  subscribe(offer: Offer): void {
    this.#offers.set(offer.id, offer);
    this.link(offer.channel).send({ kind: Kind.SUBSCRIBE, to: offer.to, id: offer.id, body: offer.body });
  }

  unsubscribe(offer: Offer): void {
    if (this.#offers.delete(offer.id)) this.link(offer.channel).send({ kind: Kind.UNSUBSCRIBE, id: offer.id });
  }

  /** Leaves a draining node when the work under way has ended. */
  async retire(): Promise<void> {
    for (const offer of this.#offers.values()) {
      if (!offer.failsOnUnsubscribe) this.unsubscribe(offer);
    }
    await this.#changes.until(() => !this.#jobs.size && [...this.#calls.values()].every((it) => it.isPoll));
    await this.leave(new FdnError("unreachable", `${this.endpoint} drains`), true);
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
      if (link.hasPosts && link.has("flows")) this.#greeting.former.set(channel, [this.identity.node, link.epoch]);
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
    this.#offers.clear();
    this.#changes.notify();
  }

  #take(link: Link, envelope: Incoming): void {
    const { kind, to, id } = envelope;
    if (this.#isOver) return;
    if (kind === Kind.CALL || kind === Kind.CAST) this.#serve(link, envelope);
    else if (kind === Kind.CANCEL)
      this.#jobs.get(id)?.cancel(new FdnError("cancelled", "the node has cancelled the call"));
    else if (kind === Kind.EVENT) this.#offers.get(id)?.onEvent(envelope);
    else if (kind === Kind.CREDIT)
      (to === "request" ? this.#calls.get(id)?.pieces : this.#jobs.get(id)?.reply)?.grant(envelope.value());
    else if (kind === Kind.CORE && to === "fdn.draining") this.#events.onDraining(this);
    else if (kind === Kind.CORE) this.#answerQuestion(link, envelope);
    else if (kind === Kind.ITEM || kind === Kind.END) this.#takeItem(envelope);
    else if (kind === Kind.REPLY || kind === Kind.ERROR || kind === Kind.ACK) this.#takeAnswer(envelope);
  }

  /** Answers a mark, or the question for a holdup. */
  #answerQuestion(link: Link, envelope: Incoming): void {
    const { to, id } = envelope;
    const backlog = this.#offers.get(id)?.backlog;
    const value = envelope.value();
    const answer = (body: unknown) => link.send({ kind: Kind.CORE, to, id, body: encode(body) });
    if (to === "fdn.mark") backlog?.addMark(() => answer(value));
    else if (to === "fdn.holdup" && backlog) answer(backlog.holdup(Number(value)));
  }

  #takeItem(envelope: Incoming): void {
    if (envelope.to === "request") this.#jobs.get(envelope.id)?.request?.put(envelope);
    else this.#takeAnswer(envelope);
  }

  #takeAnswer(envelope: Incoming): void {
    const call = this.#calls.get(envelope.id);
    const offer = this.#offers.get(envelope.id);
    if (call) {
      call.answer.put(envelope);
      if (call.answer.isEnded) call.close();
    } else if (offer && envelope.kind === Kind.REPLY) {
      offer.onConfirmed(envelope.value());
    } else if (offer && envelope.kind === Kind.ERROR) {
      this.#offers.delete(offer.id);
      offer.onRefused(fromWire(envelope.value()));
    } else if (envelope.id === 0 && envelope.kind === Kind.ERROR) {
      this.#events.onWarning(fromWire(envelope.value()));
    }
  }

  #serve(link: Link, envelope: Incoming): void {
    const job = new Job(link, envelope, this.#events.onWarning);
    const offer = [...this.#offers.values()].find((it) => it.channel === "data" && it.to === envelope.to);
    if (!offer) {
      job.fail(new FdnError("not_found", `this client does not serve ${envelope.to}`));
      return;
    }
    const id = envelope.kind === Kind.CALL ? envelope.id : -newId();
    this.#jobs.set(id, job);
    void offer.onJob(job).finally(() => {
      this.#jobs.delete(id);
      this.#changes.notify();
    });
  }
}
