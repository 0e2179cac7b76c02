// One connection: a DEALER for one attempt, its handshake and its credit (sections 3, 5 and 6).

import { Dealer } from "zeromq";

import { layBeside, putBack } from "./attached.js";
import { FdnError } from "./errors.js";
import { encode, Raw } from "./msgpack.js";
import { Kind, decodeBatch, encodeBatch, needsCredit } from "./wire.js";

const HANDSHAKE_MS = 5000;
const LINGER_MS = 1000;
// Coordination tells for all channels that the node is silent. Pings and a full queue would end this process.
const PINGS = { heartbeatInterval: 1000, heartbeatTimeout: 5000, receiveHighWaterMark: 0 };
// Larger than any that an earlier life of this process used, if clocks go forward.
let lastEpoch = Date.now();

export class Link {
  /** Dial, and say HELLO. Resolves to a link whose `welcome` tells what the node said; rejects when it refused. */
  static async dial(endpoint, channel, { cluster, identity, curve }, { onEnvelope, onLost }) {
    const link = new Link(endpoint, channel, curve, onEnvelope, onLost);
    const answer = new Promise((resolve, reject) => Object.assign(link.answer, { resolve, reject }));
    const timer = setTimeout(() => link.lose("did not answer HELLO"), HANDSHAKE_MS);
    try {
      link.socket.connect(endpoint);
      link.receive();
      const versions = [1, 1];
      const features = ["attachments", "handover"];
      const hello = { versions, cluster, identity, channel, epoch: link.epoch, role: "client", features };
      link.send({ kind: Kind.HELLO, body: hello });
      await answer;
      return link;
    } catch (error) {
      link.close();
      throw error;
    } finally {
      clearTimeout(timer);
    }
  }

  constructor(endpoint, channel, curve, onEnvelope, onLost) {
    this.endpoint = endpoint;
    this.channel = channel;
    this.onEnvelope = onEnvelope;
    this.onLost = onLost;
    this.answer = {};
    this.welcome = null;
    this.epoch = ++lastEpoch;
    this.granted = [0, 0]; // messages and bytes, since HELLO
    this.sent = [0, 0];
    this.exempt = [];
    this.waiting = []; // for credit
    this.dropped = 0;
    this.posted = 0; // the total of casts and events that ZeroMQ has taken
    this.confirmed = 0; // the part of that total that is confirmed, or reported as lost
    this.sending = false;
    this.inFlight = null;
    this.closed = false;
    this.listening = Promise.resolve(); // a test takes its time by putting another promise here
    this.socket = new Dealer({
      reconnectInterval: 2 ** 31 - 1, // never; with -1, libzmq discards unread messages when the node closes
      linger: LINGER_MS, // for BYE; a node that is gone keeps nobody waiting longer
      sendHighWaterMark: 0, // credit bounds this queue
      ...(channel === "coordination" && PINGS),
      ...curve,
    });
    this.socket.events.on("handshake:error:auth", () => this.lose("does not admit our key", "denied"));
    for (const type of ["disconnect", "close", "handshake:error:protocol", "handshake:error:other"]) {
      this.socket.events.on(type, () => this.lose("the connection was closed"));
    }
  }

  /**
   * Queue an envelope; resolves once it is handed to ZeroMQ, to false when it was dropped instead.
   * Throws at once if the body cannot be encoded.
   *
   * @param envelope kind, to, id, meta, body
   * @param deadlineAt performance.now() after which nobody wants it; what is left then is written as it goes out
   * @param wanted asked as it goes out: whoever waits for credit may have been cancelled meanwhile
   */
  send({ body, ...fields }, { deadlineAt = Infinity, wanted = () => true } = {}) {
    if (this.closed) return Promise.resolve(false);
    const envelope = { ...fields, body: body instanceof Raw ? body : new Raw(encode(body)) };
    return new Promise((resolve) => {
      (needsCredit(envelope.kind) ? this.waiting : this.exempt).push({ envelope, deadlineAt, wanted, resolve });
      this.pump();
    });
  }

  /** BYE, then the end. */
  async goodbye(reason) {
    if (this.closed) return;
    // A connection that has just gone takes no message, and says nothing of it either.
    const late = new Promise((resolve) => setTimeout(resolve, LINGER_MS).unref());
    await Promise.race([this.send({ kind: Kind.BYE, body: { reason } }), late]);
    this.close();
  }

  close() {
    if (this.closed) return;
    this.closed = true;
    this.socket.close();
    this.inFlight?.resolve(true); // its send may never settle, and it may have left
    for (const { resolve } of [...this.exempt.splice(0), ...this.waiting.splice(0)]) resolve(false);
  }

  lose(reason, code = "unreachable") {
    if (this.closed) return;
    this.close();
    const retryable = code === "unreachable" && !this.welcome; // after WELCOME, calls may have reached the node
    const error = new FdnError({ code, message: `${this.endpoint} ${reason}`, retryable });
    this.answer.reject(error);
    if (this.welcome) this.onLost(error);
  }

  async pump() {
    if (this.sending) return;
    this.sending = true;
    try {
      for (let next = this.next(); next && !this.closed; next = this.next()) {
        const left = next.deadlineAt - performance.now();
        if (left <= 0 || !next.wanted()) {
          next.resolve(false);
          continue;
        }
        const deadlineMs = left === Infinity ? 0 : Math.ceil(left);
        const beside = this.channel !== "coordination";
        const [envelope, attachments] = beside ? layBeside(next.envelope) : [next.envelope, []];
        const frames = [encodeBatch([{ ...envelope, deadlineMs }]), ...attachments];
        if (needsCredit(next.envelope.kind)) {
          this.sent[0] += 1;
          this.sent[1] += frames.reduce((sum, frame) => sum + frame.length, 0);
        }
        if (envelope.kind === Kind.CAST || envelope.kind === Kind.EVENT) this.posted += 1;
        this.inFlight = next;
        await this.socket.send(frames);
        next.resolve(true);
      }
    } catch (error) {
      this.lose(`took no message: ${error.message}`);
    } finally {
      this.sending = false;
    }
  }

  /** What does not need credit goes ahead of what waits for it. */
  next() {
    if (this.exempt.length > 0) return this.exempt.shift();
    return this.sent[0] < this.granted[0] && this.sent[1] < this.granted[1] ? this.waiting.shift() : undefined;
  }

  async receive() {
    try {
      for await (const [frame, ...attachments] of this.socket) {
        await this.listening;
        let envelopes = [];
        try {
          [envelopes] = decodeBatch(frame);
        } catch {
          this.dropped += 1; // and nothing is answered
        }
        for (const envelope of envelopes) {
          try {
            if (!this.closed) this.dispatch(putBack(envelope, attachments));
          } catch {
            this.dropped += 1; // a body of another shape than its kind's, or without what came beside it
          }
        }
      }
    } catch (error) {
      this.lose(`could not be read: ${error.message}`);
    }
  }

  dispatch(envelope) {
    const { kind, to, body } = envelope;
    if (!this.welcome) {
      // Until the handshake is over, nothing else counts.
      if (kind === Kind.WELCOME && body?.epoch === this.epoch) {
        const credit = body.credit ?? [0, 0];
        this.granted = credit[0] === 0 && credit[1] === 0 ? [Infinity, Infinity] : credit;
        this.welcome = body;
        this.answer.resolve();
      } else if (kind === Kind.REFUSED) {
        this.answer.reject(new FdnError({ code: body.code, message: body.reason, retryable: body.retry ?? false }));
      }
    } else if (kind === Kind.BYE) this.lose(`said goodbye: ${body?.reason}`);
    else if (kind === Kind.CREDIT && to === "") this.grant(body);
    else this.onEnvelope(this, envelope);
  }

  grant([epoch, messages, bytes]) {
    if (epoch !== this.epoch) return;
    this.granted = [Math.max(this.granted[0], messages), Math.max(this.granted[1], bytes)];
    this.pump();
  }
}
