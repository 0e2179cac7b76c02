// What a subscription remembers of its at-least-once events: sections 4.5 and 4.8.

const IDS_MAX = 65_536;
const GENERATION_MS = 600_000;

/** Recognises the second copy of an event. It keeps two generations of ids. */
export class SeenIds {
  readonly #mayForget: () => boolean;
  #recent = new Set<string>();
  #older = new Set<string>();
  readonly #newest = new Map<string, number>(); // by publishing client and key, the least recent first
  #timer: NodeJS.Timeout | undefined;

  /** @param mayForget Whether the node has had the reports of all events so far, so that none is sent again. */
  constructor(mayForget: () => boolean) {
    this.#mayForget = mayForget;
  }

  /** Remembers an id, and returns whether it was known. */
  isDuplicate(id: string): boolean {
    if (this.#recent.has(id) || this.#older.has(id)) return true;
    if (this.#recent.add(id).size >= IDS_MAX) this.#age();
    this.#timer ??= setInterval(() => this.#onInterval(), GENERATION_MS).unref();
    return false;
  }

  /** Returns whether a publishing client has repeated an event that is known, or that a newer one has overtaken. */
  isRepeated(term: unknown): boolean {
    if (!Array.isArray(term)) return false;
    const [origin, stamp, key, isRepetition] = term as [string, number, (string | Uint8Array)?, boolean?];
    if (this.isDuplicate(`${stamp} ${origin}`)) return true;
    if (!key?.length) return false;
    const series = `${origin} ${Buffer.from(key).toString("base64")}`;
    const newest = this.#newest.get(series) ?? 0;
    if (isRepetition) return stamp < newest;
    this.#newest.delete(series);
    this.#newest.set(series, Math.max(stamp, newest));
    const [oldest = series] = this.#newest.keys();
    if (this.#newest.size > IDS_MAX) this.#newest.delete(oldest);
    return false;
  }

  #onInterval(): void {
    if (this.#mayForget()) this.#age();
    if (this.#recent.size || this.#older.size) return;
    clearInterval(this.#timer);
    this.#timer = undefined;
    this.#newest.clear();
  }

  #age(): void {
    this.#older = this.#recent;
    this.#recent = new Set();
  }
}

/** The numbered events that one node has sent to a group's member. HANDLED is cumulative, and loops end in any order. */
export class Unreported {
  readonly #report: (upTo: number) => void;
  readonly #open = new Set<number>();
  #last = 0;
  #reported = 0;
  #lastKept = Number.POSITIVE_INFINITY;

  constructor(report: (upTo: number) => void) {
    this.#report = report;
  }

  get size(): number {
    return this.#open.size;
  }

  /** Notes an event. Returns false if it stays with the node, because an earlier event does. */
  add(sequence: number): boolean {
    if (sequence > this.#lastKept) return false;
    this.#open.add(sequence);
    this.#last = sequence;
    return true;
  }

  onHandled(sequence: number): void {
    if (!this.#open.delete(sequence)) return;
    const [oldest = this.#last + 1] = this.#open;
    const upTo = Math.min(oldest - 1, this.#lastKept);
    if (upTo > this.#reported || !this.#open.size) this.#report(upTo);
    this.#reported = upTo;
  }

  /** Never reports an event, nor any later one. The node gives them to the group when the subscription ends. */
  giveBack(sequence = this.#last + 1): void {
    this.#lastKept = Math.min(this.#lastKept, sequence - 1);
    this.onHandled(sequence);
  }
}
