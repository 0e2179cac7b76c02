// Fences a lost connection: section 6.2. The kernel retransmits its last bytes, and would deliver them when a cut heals.
// JavaScript cannot reset libzmq's connection. So newer messages wait until the kernel has given up.

/** After this silence, the heartbeats end a session, and the kernel stops retransmitting. */
export const SILENCE_MS = 5000;
const MARGIN_MS = 500; // the kernel counts from its first retransmission
const SAMPLE_MS = 100;

/** The times at which a connection has recently sent. */
export class SendTimes {
  readonly #samples: number[] = [];

  note(now: number): void {
    if (now - (this.#samples.at(-1) ?? -SAMPLE_MS) < SAMPLE_MS) return;
    if (this.#samples.push(now) > SILENCE_MS / SAMPLE_MS) this.#samples.shift();
  }

  /** Returns when the kernel gives up. Its limit runs from the first message that was sent into the silence. */
  givenUpAt(lostAt: number): number {
    const sentAt = this.#samples.find((it) => it >= lostAt - SILENCE_MS) ?? this.#samples.at(-1) ?? 0;
    return sentAt + SILENCE_MS + MARGIN_MS;
  }
}
