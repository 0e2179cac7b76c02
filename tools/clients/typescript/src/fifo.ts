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

  shift(): T | undefined {
    if (!this.#outgoing.length) {
      this.#outgoing = this.#incoming.reverse();
      this.#incoming = [];
    }
    return this.#outgoing.pop();
  }
}
