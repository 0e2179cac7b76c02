// Accounts for casts and plain events, together called posts. Section 9.4.
// A post has no answer. A later ping confirms it, or the end of its connection reports it as possibly lost.

import { FdnError } from "./errors.js";
import type { Link } from "./link.js";
import type { Session } from "./session.js";
import { encode } from "./values.js";
import { type Channel, NIL } from "./wire.js";

interface Account {
  session: Session;
  channel: Channel;
  posted: number;
  confirmed: number;
}

export class Posts {
  readonly #accounts = new Map<Link, Account>();
  readonly #onLoss: (error: FdnError) => void;
  #loss: FdnError | undefined; // since the last flush

  constructor(onLoss: (error: FdnError) => void) {
    this.#onLoss = onLoss;
  }

  count(session: Session, channel: Channel): void {
    const link = session.link(channel);
    let account = this.#accounts.get(link);
    if (!account) {
      account = { session, channel, posted: 0, confirmed: 0 };
      this.#accounts.set(link, account);
      void this.#watch(link, account);
    }
    account.posted += 1;
  }

  /** Resolves when the nodes have all posts of the open connections. */
  async confirm(deadline: number, signal?: AbortSignal): Promise<void> {
    const pings = [...this.#accounts].map(async ([link, account]) => {
      const { session, channel, posted } = account;
      if (link.isClosed || account.confirmed === posted) return;
      const { answer, close } = session.open({ to: "fdn.node.ping", channel, body: NIL, deadline, signal });
      try {
        await answer.next();
        account.confirmed = Math.max(account.confirmed, posted);
      } finally {
        close();
      }
    });
    await Promise.all(pings);
  }

  /** Resolves when a node has passed on all posts of a session, so that none sent to another node can overtake them. */
  async handOver(from: Session, deadline: number): Promise<void> {
    const pings = [...this.#accounts].map(async ([link, { session, channel }]) => {
      if (session !== from || !link.has("flows")) return;
      const { answer, close } = session.open({ to: "fdn.node.ping", channel, body: encode(true), deadline });
      await answer.next().finally(close);
    });
    await Promise.all(pings);
  }

  async flush(deadline: number, signal?: AbortSignal): Promise<void> {
    await this.confirm(deadline, signal).catch((error) => {
      if (!this.#loss) throw error;
    });
    const loss = this.#loss;
    this.#loss = undefined;
    if (loss) throw loss;
  }

  async #watch(link: Link, account: Account): Promise<void> {
    await link.changes.until(() => link.isClosed);
    this.#accounts.delete(link);
    const count = account.posted - account.confirmed;
    if (!count) return;
    const message = `${count} casts or events may not have arrived: the connection to ${account.session.endpoint} ended`;
    this.#loss = new FdnError("unreachable", message, { hint: "send them again, if duplicates do no harm" });
    this.#onLoss(this.#loss);
  }
}
