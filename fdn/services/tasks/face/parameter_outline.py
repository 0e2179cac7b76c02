"""A function's parameter list as strings, so that a program without the function can check a call. Pure.

Such an *outline* has the parameters' names and kinds, but no types. It travels in `TaskCounts.takes`.
"""

import inspect
from collections.abc import Collection, Sequence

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


def fits_parameters(outline: Sequence[str], positional: int, keywords: Collection[str]) -> bool:
    """Return whether a function with the outline `outline` accepts `positional` arguments and these keywords."""
    places = next((place for place, it in enumerate(outline) if it.startswith("*")), len(outline))
    takes_any_number = any(it.count("*") == 1 and it != "*" for it in outline)
    takes_any_keyword = any(it.startswith("**") for it in outline)
    if positional > places and not takes_any_number:
        return False
    names = [it.removesuffix("=") for it in outline]
    filled = min(positional, places)
    if any(it in names[:filled] or (it not in names and not takes_any_keyword) for it in keywords):
        return False
    return all(it.startswith("*") or it.endswith("=") or it in keywords for it in outline[filled:])
