"""Casts to a plain `def` that came together, one after the other.

Each message has a copied context to itself, so that nobody ever sees a variable that another message has set. Most
handlers set none, and then the next one may have the same copy.
"""

import contextvars
import itertools
from collections.abc import Callable, Container, Sequence
from typing import Any

from fdn.exits import from_signal

__all__ = ("run_inline",)


def run_inline(
    function: Callable[[Any], Any],
    arguments: Sequence[Any],
    target: str,
    served: Container[str],
    failed: Callable[[str, BaseException], None],
    fresh_context: Callable[[], contextvars.Context] = contextvars.copy_context,
) -> int:
    """Call `function` with one argument after the other, as long as `target` is `served`: one may end the service.

    Args:
        failed: Called with the target and what a handler raised. An exception from a signal is also raised.
        fresh_context: Makes the one that they run in.

    Returns:
        How many were begun.
    """

    def run_from(begun: int) -> int:
        before = context.copy()
        for argument in itertools.islice(arguments, begun, None):
            begun += 1
            try:
                function(argument)
            except BaseException as error:
                failed(target, error)
                if from_signal(error):
                    raise
            try:
                if before != context or target not in served:  # a comparison of two pointers, if none was set
                    break
            except Exception:  # values need not be comparable: one was set, at any rate
                break
        return begun

    begun = 0
    while begun < len(arguments) and target in served:
        context = fresh_context()
        begun = context.run(run_from, begun)
    return begun
