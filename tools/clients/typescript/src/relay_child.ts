// The program of a relay's child process. It ends with the thread that has started it.

import type { Command, Report } from "./relay.js";
import { openSocket, type Socket, type SocketOptions } from "./socket.js";

const NO_SOCKET = 0;

const sockets = new Map<number, Socket>();

/** Resolves when the pipe has the report. The pipe of a blocked thread fills, and so stops the reading. */
function report(...message: Report): Promise<void> {
  return new Promise((resolve) => process.send?.(message, () => resolve()));
}

function open(id: number, endpoint: string, options: SocketOptions): void {
  const onFreed = () => {
    sockets.delete(id);
    void report("onFreed", id);
  };
  try {
    // Without a timeout, a send could still be pending at the next command.
    const socket = openSocket(
      endpoint,
      { ...options, sendTimeout: 0 },
      {
        onFrames: (frames) => report("onFrames", id, frames),
        onDenied: () => report("onDenied", id),
        onDisconnect: () => report("onDisconnect", id),
        onError: (message) => report("onError", id, message),
        onFreed,
      },
    );
    sockets.set(id, socket);
  } catch (error) {
    void report("onError", id, (error as Error).message);
    onFreed();
  }
}

process.on("message", (command: Command) => {
  const [, id] = command;
  const socket = sockets.get(id);
  if (command[0] === "open") open(id, command[2], command[3]);
  else if (command[0] === "close") socket?.close(command[2]);
  else socket?.send(command[2]).catch((error) => report("onError", id, error.message));
});
process.on("disconnect", () => process.exit());
// A signal to the process group must leave the parent its sockets, so that it can drain.
for (const signal of ["SIGHUP", "SIGINT", "SIGTERM"]) process.on(signal, () => {});
if (!process.connected) process.exit();
void report("onFreed", NO_SOCKET); // tells the parent that this program runs
