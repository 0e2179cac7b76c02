"""`Foundation.BEAM` of the Elixir 2.0 API, emulated: messages between pids, schedulers, and memory."""

import gc
import os
from collections.abc import Callable, Iterable
from typing import Any, Final

import psutil

from fdn.foundation import process_registry, processes
from fdn.foundation.pids import MAILBOX_MAX, Pid
from fdn.foundation.results import OK, Err, Ok, Result
from fdn.foundation.session import current, served

__all__ = ("BEAM",)

_SHARED_BYTES_MIN: Final = 10 * 1024


class BEAM:
    """`Foundation.BEAM`."""

    Processes = processes

    class Messages:
        """Messages to a pid, or to the `via_tuple` of a registered pid. A message is never copied."""

        @staticmethod
        def send_optimized(to: Any, message: Any, *, flow_controlled: bool = False, **hints: Any) -> Result[None]:
            """Send a message by reference. With `flow_controlled`, wait while the mailbox is full."""
            if flow_controlled or hints.get("strategy") == "flow_controlled":
                return BEAM.Messages.send_with_backpressure(to, message)
            return BEAM.Messages.send_with_backpressure(to, message, max_queue_size=MAILBOX_MAX, strategy="drop")

        @staticmethod
        def send_with_backpressure(
            to: Any,
            message: Any,
            *,
            max_queue_size: int = 1000,
            strategy: str = "queue",
            redirect_to: Any = None,
            timeout: float = 5000,
        ) -> Result[None]:
            """Send a message, and apply `strategy` if the mailbox holds `max_queue_size` messages.

            `drop` refuses the message, `queue` waits up to `timeout` ms, and `redirect` sends it to `redirect_to`.
            """
            if strategy not in ("drop", "queue", "redirect") or (strategy == "redirect" and redirect_to is None):
                raise ValueError(f"strategy={strategy!r}; expected drop, queue, or redirect with redirect_to=")
            # A target that is no pid is a via tuple, which ends with the pair (namespace, service).
            found = Ok(to) if isinstance(to, Pid) else process_registry.lookup(*to[2][1])
            if isinstance(found, Err) or not found.value.is_alive():
                return Err("process_dead")
            if found.value.send(message, max_queue_size, timeout if strategy == "queue" else 0):
                return OK
            if strategy == "redirect":
                return BEAM.Messages.send_with_backpressure(
                    redirect_to, message, max_queue_size=max_queue_size, strategy="drop"
                )
            return Err("queue_full")

    class Schedulers:
        """The BEAM's schedulers, emulated: a scheduler is a processor, and work runs in worker processes."""

        @staticmethod
        def cpu_intensive(function: Callable[[], Any]) -> Any:
            """Return the result of `function` from a new worker process."""
            return processes.in_worker_processes(function, [()], 1)[0]

        @staticmethod
        def balance_work_across_schedulers(items: Iterable[Any], function: Callable[[Any], Any]) -> list[Any]:
            """Return `function(item)` for each item, in order, from one worker process for each processor."""
            return processes.in_worker_processes(function, ((item,) for item in items), os.cpu_count() or 1)

        @staticmethod
        def get_scheduler_utilization(interval: float = 100) -> Result[dict[int, float]]:
            """Return each processor's busy share over the next `interval` ms. Processors count from 1."""
            return Ok({number: it / 100 for number, it in enumerate(psutil.cpu_percent(interval / 1000, True), 1)})

    class Memory:
        """Buffers and the memory of this process."""

        @staticmethod
        @served()
        def optimize_binary(data: bytes) -> bytes | memoryview:
            """Copy more than 10 KiB into shared memory, which the nodes of this host receive without a copy."""
            if len(data) <= _SHARED_BYTES_MIN:
                return data
            buffer = current().node.shared_buffer(len(data))
            buffer[:] = data
            return buffer

        @staticmethod
        def analyze_memory_usage() -> Result[dict[str, Any]]:
            """Return the resident (`total`), `virtual` and `available` bytes, and the GC's counters."""
            own, available = psutil.Process().memory_info(), psutil.virtual_memory().available
            return Ok(
                {"total": own.rss, "virtual": own.vms, "available": available, "garbage_collection": gc.get_stats()}
            )
