// Flow control for each receiver, in both directions: sections 6.2 and 6.3.

import { afterInput } from "./timers.js";

const NOTICE_MS = 10_000; // the node repeats its notice each second, so an older notice is void

interface Allowance {
  receiver: string;
  left: number;
  /** When the receiver became full, last got an allowance, or was last reported to make progress. */
  grantedAt: number;
}

export function matches(pattern: string, subject: string): boolean {
  const [wanted, tokens] = [pattern.split("."), subject.split(".")];
  const fits = wanted.at(-1) === ">" ? tokens.length >= wanted.length : tokens.length === wanted.length;
  return fits && wanted.every((it, at) => it === ">" || it === "*" || it === tokens[at]);
}

/** The node's full receivers on one channel, and the messages that wait for their allowances or for a former node. */
export class Allowances<Message extends { to?: string; isDropped?: boolean; isHeld?: boolean }> {
  readonly #arePatterns: boolean;
  readonly #pass: (message: Message) => void;
  readonly #isBlocked: (target: string) => boolean;
  #allowances: Allowance[] = [];
  #held: Message[] = []; // no later message for the same receivers is passed on either
  #cancelExpiry: (() => void) | undefined;

  constructor(arePatterns: boolean, pass: (message: Message) => void, isBlocked: (target: string) => boolean) {
    this.#arePatterns = arePatterns;
    this.#pass = pass;
    this.#isBlocked = isBlocked;
  }

  get held(): Message[] {
    return this.#held.filter((it) => !it.isDropped);
  }

  /** Passes a message on, now or when all its receivers take it. */
  admit(message: Message): void {
    const allowances = this.#of(message);
    message.isHeld = allowances.some((it) => it.left <= 0) || this.#isBlocked(message.to ?? "");
    if (message.isHeld) {
      this.#held.push(message);
      return;
    }
    for (const allowance of allowances) allowance.left -= 1;
    this.#pass(message);
  }

  /** Returns the last time at which all receivers of a held message had taken one. */
  progressAt(message: Message): number {
    return Math.min(...this.#of(message).map((it) => it.grantedAt));
  }

  /** Replaces all allowances. An unreadable notice lifts all limits. */
  onNotice(notice: unknown): void {
    const before = new Map(this.#allowances.map((it) => [it.receiver, it.grantedAt]));
    const now = performance.now();
    this.#allowances = Object.entries(Object(notice)).flatMap(([receiver, left]) =>
      typeof left === "number" ? { receiver, left, grantedAt: left > 0 ? now : (before.get(receiver) ?? now) } : [],
    );
    this.#cancelExpiry?.();
    if (this.#allowances.length) this.#cancelExpiry = afterInput(NOTICE_MS, () => this.onNotice({}));
    this.readmit();
  }

  /** Takes the node's reports on its receivers. */
  onReports(reports: Record<string, [makesProgress: boolean]>): void {
    for (const allowance of this.#allowances) {
      if (reports[allowance.receiver]?.[0]) allowance.grantedAt = performance.now();
    }
  }

  /** Passes on the held messages that need not wait any longer. */
  readmit(): void {
    for (const message of this.#held.splice(0)) {
      if (!message.isDropped) this.admit(message);
    }
  }

  close(): void {
    this.#cancelExpiry?.();
    this.#held = [];
  }

  #of({ to = "" }: Message): Allowance[] {
    if (!this.#allowances.length) return this.#allowances;
    return this.#allowances.filter(({ receiver }) => (this.#arePatterns ? matches(receiver, to) : receiver === to));
  }
}

/** What the client tells its node about the queue of one subscription or service. */
export class Backlog {
  /** The total of messages that a full queue has dropped. */
  dropped = 0;
  readonly #marks: { position: number; giveBack: () => void }[] = [];
  #isOpen = false;
  #queued = 0; // totals of messages
  #taken = 0;
  #heldSince: number | undefined; // the first question since the handler last took a message

  get waiting(): number {
    return this.#queued - this.#taken;
  }

  onQueued(): void {
    this.#queued += 1;
  }

  /** Notes that the oldest message has left the queue. A drop is no progress of the handler. */
  onTaken(isDropped = false): void {
    this.#taken += 1;
    if (isDropped) this.dropped += 1;
    else this.#heldSince = undefined;
    this.#returnMarks();
  }

  /** Calls `giveBack` when the messages that are queued now have left the queue. */
  addMark(giveBack: () => void): void {
    this.#marks.push({ position: this.#queued, giveBack });
    this.#returnMarks();
  }

  /** Returns every mark at once, so that the node sends all that it has. */
  openWindow(): void {
    this.#isOpen = true;
    this.#returnMarks();
  }

  /** Returns the waiting messages, the seconds in which no handler has taken one, and the handler's line. */
  holdup(atNode: number): [waiting: number, heldS: number, line: string] {
    const waiting = this.waiting + atNode;
    const now = performance.now();
    this.#heldSince = waiting ? (this.#heldSince ?? now) : undefined;
    return [waiting, (now - (this.#heldSince ?? now)) / 1000, ""]; // JavaScript cannot see where a function waits
  }

  #returnMarks(): void {
    while (this.#marks[0] && (this.#isOpen || this.#marks[0].position <= this.#taken)) this.#marks.shift()?.giveBack();
  }
}
