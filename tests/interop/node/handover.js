// The move away from a draining node, without a gap, a duplicate or a failed call (section 6.4).

import { setTimeout as sleep } from "node:timers/promises";

import { Kind, Meta } from "./wire.js";

const POLL_MS = 5;
const HELD_MAX = 65_536;
const STAMPS_MAX = 65_536;

async function until(isTrue) {
  while (!isTrue()) await sleep(POLL_MS);
}

export class Handover {
  constructor(client) {
    this.client = client;
    this.former = null; // the session that the client is leaving
    this.moves = Promise.resolve(); // one at a time
    this.held = []; // messages of the next node, which wait until the former node has sent its last one
    this.stamps = new Set(); // of the latest events that both nodes may send
  }

  /** Notes an envelope. Returns true if the session must not handle it now. */
  takes(session, link, envelope) {
    const { kind, to, id, body } = envelope;
    if (kind === Kind.CORE && to === "fdn.draining") {
      session.isStopping ||= body?.stopping;
      this.moves = this.moves.then(() => this.move(session));
    } else if (kind === Kind.REPLY && this.client.registrations.has(id)) {
      session.offered.set(id, link);
      if (session !== this.former) this.drain(id);
    } else if ((kind === Kind.END && to === "") || kind === Kind.ERROR) session.offered.delete(id);
    const isForHandler = [Kind.CALL, Kind.CAST, Kind.EVENT].includes(kind);
    const isOfHeldCall = kind !== Kind.EVENT && this.held.length > 0 && this.heldCalls().includes(id);
    if (session === this.former || !(isForHandler || isOfHeldCall)) return false;
    if (!this.formerSends() && this.held.length === 0) return false;
    if (this.held.push([session, link, envelope]) >= HELD_MAX) this.release();
    return true;
  }

  isSecondCopy({ id, meta }) {
    if (!meta?.has(Meta.STAMP)) return false;
    const stamp = `${id} ${meta.get(Meta.ORIGIN)} ${meta.get(Meta.STAMP)}`;
    if (this.stamps.has(stamp)) return true;
    if (this.stamps.add(stamp).size > STAMPS_MAX) this.stamps.delete(this.stamps.values().next().value);
    return false;
  }

  /** A durable consumer leaves the former node first, because two members of its group would take events out of order. */
  async beforeSubscribe(id) {
    if (!this.client.registrations.get(id).to.startsWith("fdn.durable.")) return;
    this.drain(id);
    await until(() => !this.former?.offered.has(id));
  }

  /** Dials another node. If none answers, the client stays, unless its node is about to stop. */
  async move(session) {
    const { client } = this;
    await until(() => session.over || ![...session.calls.values()].some(({ id }) => client.registrations.has(id)));
    if (client.closed || session.over) return;
    this.former = session;
    const others = client.endpoints.filter((endpoint) => endpoint !== session.endpoint);
    const next = this.nextSession(session, others);
    client.session = next;
    next.catch(() => {});
    await Promise.race([next.catch(() => {}), until(() => session.isLeft || !this.former)]);
    if (session.isLeft) await this.leave(session);
    this.former = null;
  }

  /** Resolves when the former node has passed on the earlier messages, which new ones must not overtake. */
  async nextSession(former, others) {
    const next = await this.client.dialAny(others).catch(() => null);
    if (!next && !former.isStopping && !former.over) return former;
    await this.eachLink(former, async (link) => {
      while (Object.keys(await former.ping(link, "waiting")).length > 0);
      link.confirmed = link.posted;
    });
    former.isLeft = true;
    if (!next) return this.client.redial();
    if (next.over) return this.client.session; // its loss has begun the next dials
    this.client.restore(next);
    return next;
  }

  async leave(former) {
    await until(() => !this.formerSends());
    this.release();
    await until(() => former.over || former.calls.size + former.served.size === 0);
    await this.eachLink(former, (link) => former.ping(link)); // BYE must not overtake the last replies
    await former.goodbye("moved");
  }

  /** A failure ends the session, which reports its unconfirmed messages. */
  eachLink(session, work) {
    const links = [...session.links].filter(([channel]) => channel !== "coordination");
    return Promise.allSettled(links.map(async ([, link]) => work(await link)));
  }

  formerSends() {
    return [...(this.former?.offered.keys() ?? [])].some((id) => this.client.registrations.has(id));
  }

  heldCalls() {
    return this.held.filter(([, , { kind }]) => kind === Kind.CALL).map(([, , { id }]) => id);
  }

  drain(id) {
    this.former?.offered.get(id)?.send({ kind: Kind.UNSUBSCRIBE, to: "drain", id });
  }

  release() {
    for (const [session, link, envelope] of this.held.splice(0)) {
      if (!session.over || envelope.kind !== Kind.CALL) session.dispatch(link, envelope);
    }
  }
}
