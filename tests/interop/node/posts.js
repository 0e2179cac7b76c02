// Casts and events, together called posts (section 9.4). Each post is confirmed by a ping, rejected, or reported as lost.

import { FdnError } from "./errors.js";
import { encode, Raw } from "./msgpack.js";

export const STALL_MS = 30_000; // the longest wait for a node, for credit, or for a confirmation

export class Posts {
  constructor(client) {
    this.client = client;
    this.unsent = new Set(); // promises
    this.links = new Map(); // the open connections that have carried posts, each with its session
    this.loss = null; // since the last flush
  }

  /** Resolves when ZeroMQ has the post. An unsent post waits through a failover. */
  async send(channel, envelope) {
    const encoded = { ...envelope, body: new Raw(encode(envelope.body)) };
    let timer;
    let isWanted = true;
    const stalled = new Promise((_, reject) => {
      const message = `no node took the message to ${envelope.to} within ${STALL_MS} ms`;
      timer = setTimeout(() => reject(new FdnError({ code: "deadline_exceeded", message })), STALL_MS);
    });
    const sent = Promise.race([stalled, this.transmit(channel, encoded, () => isWanted)]);
    this.unsent.add(sent);
    try {
      await sent;
    } finally {
      isWanted = false;
      clearTimeout(timer);
      this.unsent.delete(sent);
    }
  }

  async transmit(channel, envelope, wanted) {
    while (wanted()) {
      const session = await this.client.session;
      if (this.client.closed) throw new FdnError({ code: "unreachable", message: "the client is closed" });
      const link = await session.link(channel).catch(() => null);
      if (session.over) continue;
      this.links.set(link, session);
      if (await link.send(envelope, { wanted })) return;
    }
  }

  async flush() {
    await Promise.all(this.unsent);
    await Promise.all([...this.links].map(([link, session]) => this.confirm(link, session)));
    const { loss } = this;
    this.loss = null;
    if (loss) throw loss;
  }

  /** The node answers a ping after it has taken the connection's earlier messages. */
  async confirm(link, session) {
    const { posted } = link;
    if (link.confirmed === posted) return;
    try {
      await session.ping(link);
      link.confirmed = Math.max(link.confirmed, posted);
    } catch (error) {
      this.reportUnconfirmed(link, error);
    }
  }

  onLost(lost, error) {
    for (const [link, session] of this.links) {
      if (session !== lost) continue;
      this.links.delete(link);
      link.close(); // no further post may leave after the count
      this.reportUnconfirmed(link, error);
    }
  }

  reportUnconfirmed(link, error) {
    if (link.confirmed === link.posted) return;
    const message = `${link.posted - link.confirmed} casts or events may not have arrived: ${error.message}`;
    link.confirmed = link.posted;
    this.reportLoss(new FdnError({ code: "unreachable", message }));
  }

  reportLoss(error) {
    this.loss = error;
    this.client.report(error.message);
  }
}
