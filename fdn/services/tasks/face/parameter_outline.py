"""A function's parameter list as strings, so that a program without the function can check a call. Pure.

Such an *outline* has the parameters' names and kinds, but no types. It travels in `TaskCounts.takes`.
"""

import inspect

from fdn.values.stored_arguments import fits_parameters

__all__ = ("fits_parameters", "outline_parameters")


def outline_parameters(signature: inspect.Signature) -> tuple[str, ...]:
    """Return strings such as `user`, `size=` (with a default), `*args`, `**kwargs`, and a bare `*`."""
    outline: list[str] = []
    for it in signature.parameters.values():
        if it.kind is it.KEYWORD_ONLY and not any(word.startswith("*") for word in outline):
            outline.append("*")
        stars = "*" * (it.kind is it.VAR_POSITIONAL) + "**" * (it.kind is it.VAR_KEYWORD)
        outline.append(stars + it.name + "=" * (it.default is not it.empty))
    return tuple(outline)
