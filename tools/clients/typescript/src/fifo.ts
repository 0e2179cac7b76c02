// A queue whose operations take constant time. `Array.shift` copies a long array.

export class Fifo<T> {
  #incoming: T[] = [];
  #outgoing: T[] = []; // the oldest item is last

  get length(): number {
    return this.#incoming.length + this.#outgoing.length;
  }

  push(item: T): void {
    this.#incoming.push(item);
  }

  get oldest(): T | undefined {
    return this.#outgoing.at(-1) ?? this.#incoming[0];
  }

  shift(): T | undefined {
    if (!this.#outgoing.length) {
      this.#outgoing = this.#incoming.reverse();
      this.#incoming = [];
    }
    return this.#outgoing.pop();
  }

  /** Removes the matching items, in linear time. */
  remove(matches: (item: T) => boolean): T[] {
    const all = [...this.#outgoing.reverse(), ...this.#incoming];
    this.#outgoing = [];
    this.#incoming = all.filter((it) => !matches(it));
    return all.filter(matches);
  }
}
