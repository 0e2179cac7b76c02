"""`Foundation.Intelligence` of the Elixir 2.0 API: work distribution and majority votes over the cluster's services."""

import concurrent.futures
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from fdn.foundation import config, events, telemetry
from fdn.foundation.beam import BEAM
from fdn.foundation.results import Err, Ok, Result, catalogued
from fdn.foundation.session import current, served
from fdn.scopes.tracing import carry

__all__ = ("coordinate_ai_inference", "coordinate_work", "create_adaptive_infrastructure")

_CALLS_MAX: Final = 32


def create_adaptive_infrastructure(*, auto_optimize: bool = False) -> Result[dict[str, Any]]:
    """Turn on correlation by trace and the monitoring of problems, and return `Config.enable_adaptive_config`."""
    for enable in (events.enable_intelligent_correlation, telemetry.enable_predictive_monitoring):
        if isinstance(result := enable(), Err):
            return result
    return config.enable_adaptive_config(auto_optimize=auto_optimize)


@served()
def coordinate_work(
    items: Iterable[Any], worker: str | Callable[[Any], Any], *, strategy: str = "work_stealing"
) -> Result[list[Any]]:
    """Return the result of each item, in order. `worker` is a service of the cluster, or a function for this host."""
    if strategy != "work_stealing":
        return Err(catalogued("invalid_input", f"strategy={strategy!r}; expected work_stealing"))
    if not isinstance(worker, str):
        return Ok(BEAM.Schedulers.balance_work_across_schedulers(items, worker))
    call: Callable[[Any], Any] = functools.partial(current().node.call, worker)
    with concurrent.futures.ThreadPoolExecutor(_CALLS_MAX) as threads:
        return Ok(list(threads.map(carry(call), items)))


def coordinate_ai_inference(
    models: Sequence[str],
    request: Any,
    *,
    strategy: str = "parallel_consensus",
    fallback: str = "",
    timeout: float = 30_000,
) -> Result[Any]:
    """Call the services `models` concurrently, and return the reply on which a majority agrees.

    Without a majority, return the reply of the service `fallback`, or an error if there is no fallback.
    """
    if strategy != "parallel_consensus":
        return Err(catalogued("invalid_input", f"strategy={strategy!r}; expected parallel_consensus"))

    @served()
    def call_model(model: str) -> Result[Any]:
        return Ok(current().node.call(model, request, timeout=timeout / 1000))

    with concurrent.futures.ThreadPoolExecutor(_CALLS_MAX) as threads:
        replies = list(threads.map(carry(call_model), models))
    if agreed := next((reply for reply in replies if reply and 2 * replies.count(reply) > len(models)), None):
        return agreed
    if fallback:
        return call_model(fallback)
    context = {"answers": dict(zip(models, replies, strict=True))}
    return Err(catalogued("external_service_error", "no answer has a majority of the models", context=context))
