"""Runs a batch of casts to a plain `def` handler inline, one after the other.

Each message gets a copied context, so no handler sees a variable that another message has set. Most handlers set none,
and the next message then reuses the copy.
"""

import contextvars
import itertools
from collections.abc import Callable, Container, Sequence
from typing import Any

from fdn.messages.observers import Activity, Observer, end, report_fault
from fdn.messages.payloads import DECODE_ERRORS, validation_error
from fdn.scopes.process_exits import from_signal
from fdn.transports.wire.envelope import Envelope

__all__ = ("run_inline", "run_observed")


def run_inline(
    function: Callable[[Any], Any],
    arguments: Sequence[Any],
    target: str,
    served: Container[str],
    on_failure: Callable[[str, BaseException], None],
    fresh_context: Callable[[], contextvars.Context] = contextvars.copy_context,
    observer: Observer | None = None,
    peer: str = "",
    on_result: Callable[[Any], None] | None = None,
) -> int:
    """Call `function` with each argument in turn. Stop when `target` is no longer in `served`.

    A handler may remove its own service, so `served` is checked after each cast.

    Args:
        on_failure: Called with the target and a handler's exception. An exception from a signal is also re-raised.
        observer: Sees each cast, as sent by `peer`.
        on_result: Called with each result other than None, unless there is an observer.

    Returns:
        The number of casts that were begun.
    """

    def run_from(begun: int) -> int:
        before = context.copy()
        for argument in itertools.islice(arguments, begun, None):
            begun += 1
            try:
                if observer is None:
                    if (result := function(argument)) is not None and on_result is not None:
                        on_result(result)
                else:
                    token = None
                    try:
                        token = observer.begin("cast.in", target, None)
                    except Exception:
                        report_fault(observer)
                    function(argument)
                    try:
                        observer.end(token, peer, None)
                    except Exception:
                        report_fault(observer)
            except BaseException as error:
                if observer is not None:
                    end(observer, token, peer, error)
                on_failure(target, error)
                if from_signal(error):
                    raise
            try:
                if before != context or target not in served:  # the contexts compare by pointer if no variable was set
                    break
            except Exception:  # an incomparable value, so a variable has changed
                break
        return begun

    begun = 0
    while begun < len(arguments) and target in served:
        context = fresh_context()
        begun = context.run(run_from, begun)
    return begun


def run_observed(
    observer: Observer,
    activity: Activity,
    envelope: Envelope,
    peer: str,
    function: Callable[[Any], Any],
    decode: Callable[[Any], Any],
) -> Any:
    """Run a plain handler of one argument for a single cast or event, between the two calls of `observer`."""
    try:
        token = observer.begin(activity, envelope.to, envelope)
    except Exception:
        token = report_fault(observer)
    try:
        try:
            argument = decode(envelope.body)
        except DECODE_ERRORS as invalid:
            raise validation_error(invalid) from invalid
        result = function(argument)
    except BaseException as error:
        end(observer, token, peer, error)
        raise
    try:
        observer.end(token, peer, None)
    except Exception:
        report_fault(observer)
    return result
