// Both ends of a stream with its window, and values in pieces: sections 4.6 and 4.24.

import { FdnError, fromWire } from "./errors.js";
import type { Link } from "./link.js";
import { Changes } from "./time.js";
import { decode, encode } from "./values.js";
import { type Id, type Incoming, Kind, Meta } from "./wire.js";

export const WINDOW = [256, 4 * 2 ** 20] as const;
export const WHOLE_BYTES_MAX = 4 * 2 ** 20; // a larger value of a task leaves in pieces
const PIECE_BYTES = 500_000;

type Direction = "request" | "reply";

/** The connection that carries a call's frames. It changes when the call moves: section 6.5. */
export interface Route {
  link: Link;
}

/** The receiving end. A REPLY counts as a stream of one item. */
export class Inflow {
  /** Whether the answer was a REPLY. */
  isSingle = false;
  isEnded = false;
  /** The address of the instance that answers, if the node has named it. */
  instance: string | undefined;
  readonly #items: Incoming[] = [];
  readonly #changes = new Changes();
  readonly #grant: (totals: Uint8Array) => void;
  readonly #read = { items: 0, bytes: 0 };
  #granted = { items: 0, bytes: 0 }; // what had been read at the last grant
  #error: unknown;

  constructor(route: Route, id: Id, direction: Direction) {
    this.#grant = (body) => route.link.send({ kind: Kind.CREDIT, to: direction, id, body });
  }

  /** Takes a REPLY, ACK, ITEM, END or ERROR. */
  put(envelope: Incoming): void {
    if (this.isEnded) return;
    const { kind } = envelope;
    this.instance ??= envelope.meta.get(Meta.INSTANCE) as string | undefined;
    if (kind === Kind.END || kind === Kind.ERROR) {
      try {
        const body = envelope.value();
        this.end(kind === Kind.END && body === null ? undefined : fromWire(body));
      } catch (error) {
        this.end(error);
      }
    } else if (this.#items.length >= WINDOW[0]) {
      this.end(new FdnError("bad_request", "a stream has sent more than it was granted"));
    } else {
      this.#items.push(envelope);
      this.isSingle = kind !== Kind.ITEM;
      this.isEnded = this.isSingle;
      this.#changes.notify();
    }
  }

  end(error?: unknown): void {
    if (this.isEnded) return;
    this.isEnded = true;
    this.#error = error;
    this.#changes.notify();
  }

  /** Ends the stream, and drops what is unread. */
  abort(error: unknown): void {
    if (!this.isEnded) this.#items.length = 0;
    this.end(error);
  }

  /** Lets the sender run one window ahead of what was read. */
  open(): void {
    this.#granted = { ...this.#read };
    this.#grant(encode([this.#read.items + WINDOW[0], this.#read.bytes + WINDOW[1]]));
  }

  /** Resolves to the next item, or to undefined at the end. */
  async next(): Promise<Incoming | undefined> {
    while (!this.#items.length && !this.isEnded) await this.#changes.next();
    const item = this.#items.shift();
    if (!item) {
      if (this.#error) throw this.#error;
      return undefined;
    }
    this.#read.items += 1;
    this.#read.bytes += item.size;
    const isHalfRead =
      this.#read.items - this.#granted.items >= WINDOW[0] / 2 ||
      this.#read.bytes - this.#granted.bytes >= WINDOW[1] / 2;
    if (isHalfRead && !this.isEnded) this.open();
    return item;
  }

  /** Resolves to the value of a REPLY, or to the value whose pieces the stream holds. */
  async whole(): Promise<unknown> {
    const pieces: Uint8Array[] = [];
    for (let item = await this.next(); item; item = await this.next()) {
      if (this.isSingle) return item.value();
      pieces.push(item.value() as Uint8Array);
    }
    return decode(Buffer.concat(pieces));
  }
}

/** The sending end. */
export class Outflow {
  readonly #route: Route;
  readonly #id: Id;
  readonly #to: string;
  readonly #changes = new Changes();
  readonly #limit = { items: 0, bytes: 0 };
  readonly #sent = { items: 0, bytes: 0 };
  #isStopped = false;

  constructor(route: Route, id: Id, direction: Direction, window: unknown) {
    this.#route = route;
    this.#id = id;
    this.#to = direction === "request" ? direction : "";
    this.grant(window ?? [Number.POSITIVE_INFINITY, Number.POSITIVE_INFINITY]);
  }

  get hasBegun(): boolean {
    return this.#sent.items > 0;
  }

  grant(totals: unknown): void {
    const [items, bytes] = totals as [number, number];
    this.#limit.items = Math.max(this.#limit.items, items);
    this.#limit.bytes = Math.max(this.#limit.bytes, bytes);
    this.#changes.notify();
  }

  /** Sends no further item. */
  stop(): void {
    this.#isStopped = true;
    this.#changes.notify();
  }

  /** Sends one item when the window has room. Resolves to false if the stream has stopped. */
  async send(body: Uint8Array): Promise<boolean> {
    const hasRoom = () => this.#sent.items < this.#limit.items && this.#sent.bytes < this.#limit.bytes;
    await this.#changes.until(() => this.#isStopped || hasRoom());
    const { link } = this.#route;
    await link.changes.until(() => link.hasRoom);
    if (this.#isStopped) return false;
    this.#sent.items += 1;
    this.#sent.bytes += body.length;
    this.#route.link.send({ kind: Kind.ITEM, to: this.#to, id: this.#id, body });
    return true;
  }

  /** Sends a value's MessagePack in pieces. Resolves to false if the stream has stopped. */
  async sendPieces(packed: Uint8Array): Promise<boolean> {
    for (let at = 0; at < packed.length; at += PIECE_BYTES) {
      if (!(await this.send(encode(packed.subarray(at, at + PIECE_BYTES))))) return false;
    }
    return true;
  }

  end(error?: Uint8Array): void {
    this.#route.link.send({ kind: Kind.END, to: this.#to, id: this.#id, body: error });
  }
}

/** Returns the MessagePack of a value that travels in one message. */
export function encodeBody(value: unknown, bytesMax: number): Uint8Array {
  const body = encode(value);
  if (body.length <= bytesMax) return body;
  const message = `a body of ${body.length} bytes exceeds ${bytesMax}, the node's data.frame_bytes_max`;
  throw new FdnError("bad_request", message, { hint: "send it as a stream, or as the argument of a task" });
}
