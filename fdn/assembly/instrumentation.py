"""Sets up what observes a node: the hooks in its process, the bridge to OpenTelemetry, and the ring of recent spans."""

import asyncio
import concurrent.futures
import functools
import logging
import sys
from collections.abc import Callable
from typing import Any, Final

from fdn.messages.observers import Observer
from fdn.messages.spans import SpanRing
from fdn.metrics.interpreter_pauses import GC
from fdn.parts import PARTS
from fdn.runner.current_node import current_run_var
from fdn.runner.ownership import current_owner
from fdn.runtime.diagnostics.loaded_code import LOADED
from fdn.runtime.diagnostics.log_ring import LOG_RING
from fdn.scopes.tracing import carry_into_executor
from fdn.settings import Settings
from fdn.values.pinned_release import RELEASE
from fdn.values.process_hooks import ProcessHooks

__all__ = ("HAS_TRACES", "install_hooks", "otel_observer", "span_ring")

_log = logging.getLogger(__name__)
HAS_TRACES: Final = any(part.name == "traces" for part in PARTS)


def install_hooks(
    hooks: ProcessHooks, settings: Settings, loop: asyncio.AbstractEventLoop, *, pins_release: bool
) -> None:
    """Install the hooks that a running node needs in its process."""
    if pins_release:
        RELEASE.pin(hooks)
    LOADED.watch(hooks)
    LOG_RING.start(settings.section("debug").log_lines_max, hooks)
    GC.start(hooks)
    hooks.wrap_method(loop, "run_in_executor", _run_in_executor)


def _run_in_executor(run_in_executor: Callable[..., Any], executor: Any, func: Callable[..., Any], *args: Any) -> Any:
    """Carry the scope into an executor. In a task, step or child, also track a thread that may outlive the run."""
    if executor is not None and type(executor) is not concurrent.futures.ThreadPoolExecutor:
        return carry_into_executor(run_in_executor, executor, func, *args)
    if executor is None and "django.db" in sys.modules:
        from fdn.runner.django_connections import call_with_usable_connections

        func = functools.partial(call_with_usable_connections, func)
    run = current_run_var.get() or current_owner()
    if run is None or asyncio._get_running_loop() is None:
        return carry_into_executor(run_in_executor, executor, func, *args)
    from fdn.runner.thread_run import track_thread

    submit = functools.partial(carry_into_executor, run_in_executor, executor)
    return track_thread(submit, functools.partial(func, *args), run.threads)


def otel_observer(settings: Settings) -> Observer | None:
    """Return the OpenTelemetry observer, if the settings ask for it."""
    if not HAS_TRACES or not settings.section("traces").opentelemetry:
        return None
    try:
        from fdn.messages.otel_spans import OtelObserver
    except ImportError as error:
        _log.warning("this version of OpenTelemetry gets no spans from fdn: %s", error)
        return None
    return OtelObserver()


def span_ring(settings: Settings, load_traces: Callable[[], None], *, is_inline: bool) -> SpanRing:
    """Create the ring buffer of recent spans. Its first symptom, such as a failed call, calls `load_traces`."""
    traces = settings.section("traces")
    ring = SpanRing(traces.spans_max, traces.slow_min_s, traces.kept_per_method, traces.error_groups_max)
    # A simulation's traffic must not depend on its symptoms, unless the test asks for traces.
    if traces.kept_per_method and (not is_inline or "traces" in settings.parts):
        ring.on_symptom = load_traces
    return ring
