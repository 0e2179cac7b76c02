"""The driver of `fdn.sync.Client`: a lock around the core, one I/O thread, and the ways in which a client ends.

An operation runs on the calling thread, under the lock, and releases the lock while it waits. Python may run a signal
handler or a finalizer between any two calls, also on the thread that holds the lock. Hence three invariants:

1. No thread takes the lock twice. Every entry first checks whether its thread owns the lock.
2. Each `acquire` stands inside a `try`, whose `finally` begins with the `release`. A function or a context manager
   cannot replace that pattern, because a signal handler may raise at its entry.
3. The main thread, where signal handlers run, never holds a half-sent message but its own, or a half-opened socket.
   `_push` leaves such work to the I/O thread.

| The caller of `close` | The client closes |
|---|---|
| is one of the client's threads | on a new thread |
| has interrupted a method of the client | when that method releases the lock or ends; `_closer` names its thread |
| is any other code | at once |

A signal handler may end the process right after `close`. So on the main thread, the second case first waits until the
node has all messages. The I/O thread needs the lock for that, and invariant 3 lets the handler *lend* it.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import atexit
import collections
import contextlib
import functools
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.client.client_methods import CoordinationDriver
from fdn.client.client_operations import FOREVER, Steps
from fdn.client.client_sockets import ClientSockets
from fdn.client.codec import Encoded, encode
from fdn.client.connection import Phase
from fdn.client.core import StartJob
from fdn.client.driver import DROPPED_POLL_S
from fdn.client.signals import Wait
from fdn.errors import Error
from fdn.receiving.cursor import holds_event
from fdn.receiving.on_threads import run_at_once
from fdn.runner.slot_lending import holding_var, wait_in_slices
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.child_exit import run_at_child_exit, run_before_child_ends
from fdn.scopes.early_exit import is_last_thread, run_before_executors_end
from fdn.scopes.interruptions import cannot_wait, holds_logging_lock, is_in_signal_handler, start_daemon
from fdn.sync.deferred_sends import LOGGING_DEADLOCK, POLL_S, DeferredSends
from fdn.sync.io_thread import ClientIoThread, WatchedDescriptors
from fdn.sync.log_queue import LogQueue
from fdn.values.monotonic_clock import monotonic
from fdn.values.type_notes import always_note

if TYPE_CHECKING:
    from fdn.client.direct import DirectCalls
    from fdn.sync.blocking_lock import ClientClaim  # noqa: F401  # a base class names it

__all__ = ("BlockingDriver",)

T = TypeVar("T")
_EXIT_S: Final = 1.0  # how long the program's exit waits for one client's lock
_STALLED_S: Final = 0.1  # a lock that stays taken for this time may wait for a logging handler
_DEADLOCK_POLLS: Final = 250  # after this many polls for the lock, a request in a logging handler fails
_INTERRUPTS: Final = "a signal handler, finalizer or payload hook has interrupted this client on the same thread"
# The clients that have an I/O thread or queued casts, which `_close_at_exit` closes.
_open: weakref.WeakSet[BlockingDriver] = weakref.WeakSet()


class BlockingDriver(CoordinationDriver["ClientClaim"]):
    """The base of `fdn.sync.Client` that runs its operations."""

    if TYPE_CHECKING:
        _direct: DirectCalls | None

        def _start_job(self, effect: StartJob) -> None: ...

    @staticmethod
    def _sender_id() -> object:
        return threading.get_ident()

    def _set_up(self) -> None:
        self._operations.orders_senders = False
        self._log = LogQueue()
        self._deferred = DeferredSends(self._log, "fdn.client")
        self._postponed: collections.deque[Callable[[], object]] = collections.deque()  # for the lock's next holder
        self._closer = 0  # the interrupted thread that must close the client when its method ends
        self._main_thread = threading.main_thread().ident
        self._is_past_exit = False  # whether the client has dialled in an exit handler, so that none may close it
        self._exit_drain: bool | None = None  # the result of the drain at the main thread's end
        self._daemons_at_exit: set[int | None] = set()  # the program's threads that its exit has left running
        # It guards the core, and all attributes below. It is an `RLock` only because that knows its owner.
        self._lock: Any = threading.RLock()
        self._renewed: dict[int, tuple[Any, Any]] = {}  # by process id, the locks of `_renew_locks`
        self._waiting: dict[object, int] = {}  # the thread of each wait
        self._watched = WatchedDescriptors()
        self._io_thread: ClientIoThread | None = None
        self._workers: WorkerThreads | None = None
        self._sockets = ClientSockets(
            self._core,
            monotonic,
            watch=self._watched.add,
            unwatch=self._watched.discard,
            start_jobs=functools.partial(self._reference.call, type(self)._start_jobs),
            cancel_job=lambda effect: None,  # a thread cannot be cancelled; the core drops the handler's reply
            log=functools.partial(self._log.add, "fdn.client"),
            keys=self._keys,
            blocks=True,
        )

    def _renew_locks(self) -> None:
        # `setdefault` gives all threads the same locks, if several make their first request at once.
        self._lock, self._log.writing = self._renewed.setdefault(os.getpid(), (threading.RLock(), threading.RLock()))
        self._main_thread = threading.main_thread().ident

    # -- operations

    def _run_steps(self, steps: Steps[T]) -> T:
        """Run an operation to its end. The lock is held, except during its waits."""
        self._check_process()
        if obstacle := self._wait_obstacle():
            raise cannot_wait(obstacle)
        # A `memory://` node runs on an event loop in this process, and blocking that loop's thread would hang.
        if self._in_memory:
            from fdn.client.memory_socket import refuse_loop_thread

            refuse_loop_thread(self.endpoint)
        if self._deferred.queued:
            self._deferred.wait_own(self)
        try:
            self._take_lock()
            if self._deferred.senders:
                self._pass_interrupted_sender()
            while True:
                self._wait(next(steps))
        except StopIteration as done:
            result: T = done.value
            return result
        except Error as error:
            # The exit has closed the client under a daemon thread, which ends without a traceback.
            if threading.get_ident() in self._daemons_at_exit and "closed_meanwhile" in error.facts:
                raise SystemExit from None
            raise
        finally:
            try:
                if self._lock._is_owned():
                    steps.close()
                    self._push()
                else:
                    self._postpone(steps.close)
            finally:
                try:
                    self._lock.release()
                except RuntimeError:
                    pass  # this thread has not got the lock
                self._after_lock()

    def _run_now(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function of the core under the lock, and then send the messages that it has queued."""
        self._check_process()
        if self._lock._is_owned():
            raise cannot_wait(_INTERRUPTS)
        try:
            self._take_lock()
            try:
                return function(*arguments)
            finally:
                self._push()
        finally:
            try:
                self._lock.release()
            except RuntimeError:
                pass  # this thread has not got the lock
            self._after_lock()

    def _run_soon(self, function: Callable[..., object], *arguments: Any) -> None:
        if self._wait_obstacle():
            self._postpone(functools.partial(function, *arguments))
        else:
            super()._run_soon(function, *arguments)

    def _from_finalizer(self, function: Callable[[T], object], argument: T) -> None:
        """Call a function of the core for a finalizer, which may have interrupted the client."""
        if self._pid == os.getpid():
            self._postpone(functools.partial(function, argument))

    def _start_jobs(self, effects: Iterable[StartJob]) -> None:
        for effect in effects:
            self._start_job(effect)

    def _postpone(self, work: Callable[[], object]) -> None:
        self._postponed.append(work)
        if (io_thread := self._io_thread) is not None:
            io_thread.wake()

    def _run_postponed(self) -> None:
        while self._postponed:
            self._postponed.popleft()()

    def _wait(self, wait: Wait) -> None:
        """Send the queued messages, and block without the lock until the signal fires or the time is up."""
        # A taken lock serves as a one-time event: the signal releases it, and the second `acquire` waits for that.
        gate = threading.Lock()
        gate.acquire()
        wait.signal.add(gate.release)  # before sending, because a send may fire the signal
        self._push()
        try:
            self._waiting[gate] = threading.get_ident()
            self._lock.release()
            if self._log.lines:
                self._log.write_in_background()
            if self._closer:
                self._close_if_due()
            # On a task's thread, wait in slices: a timeout or a cancellation reaches it only between two blocking
            # calls.
            if holding_var.get() is not None:
                wait_in_slices(lambda seconds: gate.acquire(timeout=seconds), wait.until)
            elif wait.until == FOREVER:
                gate.acquire()
            else:
                gate.acquire(timeout=max(0.0, wait.until - monotonic()))
        finally:
            self._waiting.pop(gate, None)
            if not self._lock._is_owned():
                self._take_lock()
            wait.signal.discard(gate.release)

    def _take_lock(self) -> None:
        """Take the lock. Its holder may run a signal handler or finalizer that logs, so a logging handler gives up."""
        polls = 0
        while not self._lock.acquire(True, POLL_S):
            polls += 1
            if polls >= _DEADLOCK_POLLS and holds_logging_lock():
                raise cannot_wait(LOGGING_DEADLOCK)

    def _after_lock(self) -> None:
        """Do the work that had to wait for the release of the lock."""
        if self._log.lines:
            if self._is_own_thread():
                self._log.write_in_background()
            else:
                self._log.write()
        if self._closer:
            self._close_if_due()

    def _push(self) -> None:
        """Send the queued messages, and start or wake the I/O thread if necessary. The caller holds the lock."""
        if self._postponed:
            self._run_postponed()
        if self._reference.get() is None:  # the finalizer of another object uses this client
            self._reference.renew(self)
            self._postpone(lambda: _open.add(self))
        if (io_thread := self._io_thread) is None:
            if not self._core.has_effects:
                return  # the client is closed, and stays so until an operation dials
            io_thread = self._start_io_thread()
        # Invariant 3: a signal handler may raise while a frame is built.
        if threading.get_ident() == self._main_thread and (
            io_thread.sends_at or self._core.has_backlog or self._core.has_effects
        ):
            io_thread.wake()
            return
        # True means that work is left for the I/O thread. That thread's `until` is the end of its current poll.
        more = self._sockets.push()
        deadline = self._core.next_deadline()
        is_sooner = deadline is not None and deadline < io_thread.until
        if more or is_sooner or self._watched.has_changed:
            io_thread.wake()
        if self._reference.pinned is not None:
            self._update_pin()

    def _start_io_thread(self) -> ClientIoThread:
        self._is_past_exit = not threading.main_thread().is_alive() and threading.get_ident() in (
            self._main_thread,
            self._deferred.thread,
        )
        _open.add(self)
        run_before_executors_end(_drain_at_exit)
        run_at_child_exit(_close_at_exit, self._pid)
        run_before_child_ends(_confirm_sent, self._pid)
        self._watched.poller = self._io_thread = io_thread = ClientIoThread(self._reference, self.id)
        return io_thread

    # -- signal handlers, finalizers and logging handlers

    def _wait_obstacle(self) -> str:
        io_thread = self._io_thread
        if self._lock._is_owned() or (io_thread is not None and io_thread.id == threading.get_ident()):
            return _INTERRUPTS
        return "the interpreter has ended its threads; use `atexit`" if sys.is_finalizing() else ""

    def _is_own_thread(self) -> bool:
        io_thread = self._io_thread
        return threading.get_ident() in (self._deferred.thread, io_thread and io_thread.id)

    def _is_stalled(self, timeout_s: float = _STALLED_S) -> bool:
        try:
            return not self._lock.acquire(timeout=timeout_s)
        finally:
            try:
                self._lock.release()
            except RuntimeError:
                pass  # this thread has not got the lock

    def _can_send_own_log(self) -> bool:
        connection = self._core.connection  # a log line must not reopen a closed client, or repeat a failed dial
        return connection.phase is Phase.READY or (connection.phase is not Phase.IDLE and not connection.fails_fast)

    def _snapshot(self, payload: Any) -> tuple[Any, int]:
        body = encode(payload, always_note)
        return Encoded(body), len(body)

    def _pass_interrupted_sender(self) -> None:
        """Let a handler's request pass the senders that wait for their turn, because one may be interrupted."""
        thread = threading.get_ident()
        if thread == self._deferred.thread or (thread == self._main_thread and thread in self._waiting.copy().values()):
            for link in self._core.connection.links.values():
                link.send_queue.last_served = thread

    # -- closing

    def _close(self) -> None:
        """Close the client now, or as soon as the code that the caller has interrupted allows it."""
        if self._pid != os.getpid() or sys.is_finalizing():
            return
        thread = threading.get_ident()
        if self._is_own_thread():
            start_daemon("fdn-client-close", self._close_now)
        elif self._lock._is_owned() or thread in self._deferred.senders:
            try:
                if thread == self._main_thread:
                    self._confirm_before_exit()
            finally:
                self._closer = thread
        else:
            self._close_now()

    def _confirm_before_exit(self) -> None:
        """Drain, and wait until the node has the accepted messages, above an interrupted method of the main thread."""
        must_lend = self._lock._is_owned()
        if must_lend and (self._io_thread is None or self._core.connection.phase is not Phase.READY):
            return  # the interrupted method may be opening or closing the sockets
        thread = threading.get_ident()
        senders = self._deferred.senders
        was_sending = thread in senders
        self._closer = 0  # the waits below must not close the sockets under the interrupted method
        try:
            senders.add(thread)  # nor must the `close` of a second signal, which finds the lock free
            if must_lend:
                self._lock.release()
            self._deferred.wait_all(self)
            if run_at_once(self._drain_handlers):
                self._run_steps(self._stops.wait_confirmed())
        finally:
            if must_lend and not self._lock._is_owned():
                self._lock.acquire()
            if not was_sending:
                senders.discard(thread)

    def _close_if_due(self) -> None:
        if self._closer == threading.get_ident() and self._closer not in self._deferred.senders:
            self._closer = 0
            self._close_now()

    def _close_now(self) -> None:
        self._deferred.wait_all(self)
        if self._is_in_handler() or (holds_event() and is_in_signal_handler()):
            run_at_once(self._close_after_handler)
            return
        with contextlib.ExitStack() as last_steps:  # they also run when `close` is interrupted
            if self._direct is not None:
                last_steps.callback(run_at_once, self._direct.close)
            if self._io_thread is None and not self._waiting:
                self._after_lock()
                return
            last_steps.callback(self._shut_down)
            self._confirm_goodbye()

    def _confirm_goodbye(self) -> None:
        has_replied = run_at_once(self._drain_handlers) if self._exit_drain is None else self._exit_drain
        for subscription in list(self._durable_subscriptions):
            subscription._abort()
        self._run_steps(self._stops.confirm_goodbye(is_node_silent=not has_replied))

    def _shut_down(self) -> None:
        """Fail all pending work, send BYE, and end the threads and the sockets."""
        with self._lock:
            self._run_postponed()
            self._sockets.push()
            self._operations.closed = True
            self._core.close()
            self._sockets.push()
            context = self._sockets.release()
            io_thread = self._detach_threads()
        if io_thread is not None:
            io_thread.join()
        if context is not None:
            context.term()
        self._after_lock()

    def _detach_threads(self) -> ClientIoThread | None:
        """Let the threads end soon, and return the I/O thread. The caller holds the lock."""
        io_thread = self._io_thread
        self._watched.poller = self._io_thread = None
        if io_thread is not None:
            io_thread.end()
        self._reference.pinned = None
        _open.discard(self)
        if self._workers is not None:
            self._workers.end()
            self._workers = None
        return io_thread

    def _on_dropped(self) -> None:
        def close() -> None:
            time.sleep(DROPPED_POLL_S)
            while self._run_now(lambda: self._core.has_work or bool(self._waiting)):
                time.sleep(DROPPED_POLL_S)
            self._close_now()

        if (io_thread := self._io_thread) is not None:
            _open.add(self)
            io_thread.wake()
            with contextlib.suppress(RuntimeError):  # no thread can start, so the exit closes the client
                start_daemon("fdn-client-close", close)


def _confirm_sent() -> None:
    """Wait until the nodes have the casts and events of this process. The clients stay open."""
    for client in list(_open):
        if client._pid == os.getpid() and not client._in_memory:
            client._deferred.wait_all(client)
            queues = [link.send_queue for link in client._run_now(lambda core: list(core.links()), client._core)]
            if any(queue.unconfirmed or len(queue) for queue in queues if queue.has_one_way):
                client._run_steps(client._stops.wait_confirmed())


def _drain_at_exit() -> None:
    """Drain the handlers while executors still work. The clients stay open for the program's exit handlers."""
    clients = [it for it in _open if it._pid == os.getpid() and not it._in_memory and it._exit_drain is None]
    try:
        for client in clients if clients and is_last_thread() else ():
            if not client._is_stalled(_EXIT_S):
                client._exit_drain = run_at_once(client._drain_handlers)
    except KeyboardInterrupt:
        _close_at_exit(waits=False)


@atexit.register
def _close_at_exit(*, waits: bool = True) -> None:
    """Close the clients that are still open when the program exits. Ctrl-C ends the waits."""
    for client in list(_open):
        if client._pid != os.getpid() or client._is_stalled(_EXIT_S):
            continue
        daemons = (it for it in threading.enumerate() if it.daemon and not it.name.startswith("fdn-"))
        client._daemons_at_exit = {it.ident for it in daemons}
        try:
            if waits and not client._in_memory:  # a node in memory may have ended with its loop
                client._deferred.wait_all(client)
                client._confirm_goodbye()
        except KeyboardInterrupt:
            waits = False
        client._shut_down()
