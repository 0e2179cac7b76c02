"""Warns of the arguments of a map or an executor that do not arrive equal. Only the first calls are inspected."""

import contextlib
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fdn.messages.lossy_values import report_changes
from fdn.messages.type_descriptions import describe
from fdn.values import annotations
from fdn.warnings.kinds import Warn

__all__ = ("report_arguments",)


def report_arguments(
    warn: Warn, name: str, function: Callable[..., Any] | None, arguments: Sequence[Any], keywords: Mapping[str, Any]
) -> None:
    """Warn of the changes to one call's arguments. `function` is None if the caller knows only its name."""
    if function is None:
        report_changes(warn, f"the arguments of {name}", (arguments, keywords), None)
        return
    from fdn import Context, Node, TaskContext

    injected = (Context, Node, TaskContext)
    with contextlib.suppress(TypeError, NameError):  # the receiver reports arguments or annotations that do not fit
        hints, signature = annotations.hints_of(function), annotations.signature(function)
        passed = [
            parameter
            for key, parameter in signature.parameters.items()
            if not any(it in injected for it in (hints.get(key), *typing.get_args(hints.get(key))))
        ]
        for key, value in signature.replace(parameters=passed).bind(*arguments, **keywords).arguments.items():
            parameter, hint = signature.parameters[key], hints.get(key, Any)
            if parameter.kind is parameter.VAR_POSITIONAL:
                hint = list[hint]  # type: ignore[valid-type]
            elif parameter.kind is parameter.VAR_KEYWORD:
                hint = dict[str, hint]  # type: ignore[valid-type]
            report_changes(warn, f"parameter {key} of {name}", value, describe(hint))
