// Ends a generator that waits for input.

/**
 * Calls `interrupt` when the consumer ends a generator, as a destroyed `Readable` does.
 * JavaScript queues `return` and `throw` behind a pending `next`, which a quiet source never settles.
 */
export function interruptible<T>(generator: AsyncGenerator<T>, interrupt: () => void): AsyncGenerator<T> {
  for (const method of ["return", "throw"] as const) {
    const end = generator[method].bind(generator);
    generator[method] = (value: unknown) => {
      interrupt();
      return end(value);
    };
  }
  return generator;
}
