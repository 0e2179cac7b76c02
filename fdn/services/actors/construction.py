"""Runs the constructor of a saved actor on the object's real state, so that the references which it keeps stay valid.

A constructor may also write to the state:

- In a fresh actor, its writes count. Each part that it puts in is copied, because other actors may share that part.
- In a stored actor, its assignment of `state` is skipped, and its other writes are undone in place.

Either way, the parts that it has put in are *abandoned*: they are outside the state, and their changes are not saved.
An attribute that it has taken from the state, as with `setdefault`, moves from such a part to the state's own.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from fdn.errors import ConfigError
from fdn.services.actors.state_parts import Content, Snapshot, content_of, own_copy, peculiarities, snapshot
from fdn.values.process_hooks import ProcessHooks

__all__ = ("construct_fresh", "construct_stored", "on_assignment")

_hooks: Final[dict[int, Callable[[str, Any], Any]]] = {}  # by the `id` of the object


def construct_stored(actor: Any, init: Callable[[], object]) -> list[Content]:
    """Call `init` for an object that has its stored state, and return the abandoned parts."""
    state = actor.state
    own = snapshot(state)
    assigned: list[Any] = []

    def skip(value: Any) -> Any:
        assigned.append(value)
        return state

    taken = _run(actor, init, own, skip)
    changed = [it for it in own.values() if it.is_outdated()]
    assigned += [it for it in [getattr(actor, "state", None)] if it is not state]  # through a property's own attribute
    added = snapshot(*assigned, *(it.part for it in changed))
    stored = {key: it.part for key, it in own.items()} if taken else {}
    for content in changed:
        written = content_of(content.part) or content
        content.write()
        if taken:
            _match(written, content, stored, {*map(id, taken.values())})
    actor.state = state
    _redirect(actor, taken, stored)
    return [it for key, it in added.items() if key not in own]


def _match(written: Content, former: Content, stored: dict[int, Any], taken: set[int]) -> None:
    """Enter into `stored` the state's part for each part that the constructor has written to the same place.

    A place that has no part keeps a copy, if an attribute needs it.
    """
    places = dict(zip(former.keys or range(len(former.values)), former.values, strict=False))
    for key, value in zip(written.keys or range(len(written.values)), written.values, strict=False):
        if id(value) in stored or taken.isdisjoint(snapshot(value)):
            continue
        if (found := content_of(places.get(key))) is not None:
            stored[id(value)] = found.part
            _match(content_of(value) or found, found, stored, taken)
        elif places.get(key) is None and not isinstance(former.part, tuple):
            places[key] = own_copy(value, stored, {})
            Content(former.part, [*places] if written.keys else [], [*places.values()]).write()


def construct_fresh(actor: Any, init: Callable[[], object]) -> list[Content]:
    """Call `init` for an object that has its own first state, or none yet, and return the abandoned parts.

    Raises:
        ConfigError: The constructor has changed a value both through `state` and through another name.
    """
    own = snapshot(getattr(actor, "state", None))
    copies = {key: it.part for key, it in own.items()}
    originals: Snapshot = {}

    def adopt(value: Any) -> Any:
        made = own_copy(value, copies, originals)
        for key, content in snapshot(made).items():
            if key not in own:
                own[key] = content
                copies[key] = content.part
        return made

    taken = _run(actor, init, own, adopt)
    # The constructor may have gone on filling a value after assigning it.
    for key, original in [*originals.items()]:
        if original.is_outdated():
            if own[id(copies[key])].is_outdated():
                message = f"{type(actor).__name__}.__init__ changes one value through self.state and another name"
                raise ConfigError(message, hint="after the assignment, change it only through self.state")
            originals[key] = content_of(original.part) or original
            originals[key]._replace(part=copies[key]).write()
    for content in [content_of(it.part) or it for it in own.values() if it.is_outdated()]:
        content._replace(values=[own_copy(it, copies, originals) for it in content.values]).write()
    if hasattr(actor, "state"):
        actor.state = own_copy(actor.state, copies, originals)
    _redirect(actor, taken, copies)
    return [it for key, it in originals.items() if copies[key] is not it.part]


def _run(actor: Any, init: Callable[[], object], own: Snapshot, on_state: Callable[[Any], Any]) -> dict[str, Any]:
    """Call `init`, and return the attributes that have got a part which it had put into the state."""
    taken: dict[str, Any] = {}

    def hook(name: str, value: Any) -> Any:
        if name == "state":
            return on_state(value)
        is_new_part = id(value) not in own and content_of(value) is not None
        if is_new_part and peculiarities([getattr(actor, "state", None), value], ()) is None:  # both hold one part
            taken[name] = value
        return value

    with on_assignment(actor, hook):
        init()
    return taken


def _redirect(actor: Any, taken: dict[str, Any], parts: dict[int, Any]) -> None:
    for name, value in taken.items():
        if id(value) in parts and getattr(actor, name, None) is value:
            setattr(actor, name, parts[id(value)])


@contextlib.contextmanager
def on_assignment(actor: Any, hook: Callable[[str, Any], Any]) -> Iterator[None]:
    """Within the block, make `actor.name = value` assign `hook(name, value)`.

    Python has no hook on a single object, so its class has a `__setattr__` meanwhile.
    """
    wrappers = ProcessHooks()
    wrappers.wrap_method(type(actor), "__setattr__", _assign)
    _hooks[id(actor)] = hook
    try:
        yield
    finally:
        del _hooks[id(actor)]
        wrappers.release()


def _assign(assign: Callable[[Any, str, Any], None], actor: Any, name: str, value: Any) -> None:
    hook = _hooks.get(id(actor))
    assign(actor, name, value if hook is None else hook(name, value))
