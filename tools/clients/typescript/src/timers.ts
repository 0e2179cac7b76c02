// Timers that first read what has arrived. After a blocked loop, Node.js runs the due timers before it reads a socket.

const PAUSE_MS = 100; // a later timer shows a pause, after which libzmq's thread gets this time to catch up
const READING_MS_MAX = 250; // for which steady input postpones a timer
const SILENCE_STEPS = 5;

let inputs = 0;
let runningTurn: { endedAt?: number } | undefined;

/** Returns a function that gives the milliseconds from now until the program yields to its event loop. */
export function timeUntilYield(): () => number {
  const startedAt = performance.now();
  const turn = runningTurn ?? {};
  if (!runningTurn) {
    runningTurn = turn;
    process.nextTick(() => {
      turn.endedAt = performance.now();
      runningTurn = undefined;
    });
  }
  return () => (turn.endedAt ?? performance.now()) - startedAt;
}

/** Notes that a socket has delivered a message. */
export function noteInput(): void {
  inputs += 1;
}

/** Calls `expire` after `ms`, once the sockets are read. Returns the function that cancels the timer. */
export function afterInput(ms: number, expire: () => void): () => void {
  const dueAt = performance.now() + ms;
  let turn: NodeJS.Immediate | undefined;
  const read = (endsAt = performance.now() + READING_MS_MAX): void => {
    const before = inputs;
    turn = setImmediate(() => (inputs !== before && performance.now() < endsAt ? read(endsAt) : expire()));
  };
  let timer = setTimeout(() => {
    if (performance.now() - dueAt > PAUSE_MS) timer = setTimeout(read, PAUSE_MS);
    else read();
  }, ms);
  return () => {
    clearTimeout(timer);
    clearImmediate(turn);
  };
}

/** Acts as `afterInput`, but a pause of this program counts for at most a fifth of `ms`. */
export function afterSilence(ms: number, expire: () => void): () => void {
  let cancel: () => void;
  const wait = (steps: number): void => {
    cancel = afterInput(ms / SILENCE_STEPS, steps > 1 ? () => wait(steps - 1) : expire);
  };
  wait(SILENCE_STEPS);
  return () => cancel();
}
