"""Runs the constructor of a saved actor on the object's real state, so that the references which it keeps stay valid.

A constructor may also write to the state:

- In a fresh actor, its writes count. Each part that it puts in is copied, because other actors may share that part.
- In a stored actor, its assignment of `state` is skipped, and its other writes are undone in place.

Either way, the parts that it has put in are *abandoned*: they are outside the state, and their changes are not saved.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, Final, cast

from fdn.errors import ConfigError
from fdn.services.actors.state_parts import Content, Snapshot, content_of, own_copy, snapshot

__all__ = ("construct_fresh", "construct_stored", "on_state_assignment")

_set_class: Final = vars(object)["__class__"].__set__
_hooks: Final[dict[int, Callable[[Any], Any]]] = {}  # by the `id` of the object


def construct_stored(actor: Any, init: Callable[[], object]) -> list[Content]:
    """Call `init` for an object that has its stored state, and return the abandoned parts."""
    state = actor.state
    own = snapshot(state)
    assigned: list[Any] = []

    def skip(value: Any) -> Any:
        assigned.append(value)
        return state

    with on_state_assignment(actor, skip):
        init()
    changed = [it for it in own.values() if it.is_outdated()]
    assigned += [it for it in [getattr(actor, "state", None)] if it is not state]  # through a property's own attribute
    added = snapshot(*assigned, *(it.part for it in changed))
    for content in changed:
        content.write()
    actor.state = state
    return [it for key, it in added.items() if key not in own]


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

    with on_state_assignment(actor, adopt):
        init()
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
    return [it for key, it in originals.items() if copies[key] is not it.part]


@contextlib.contextmanager
def on_state_assignment(actor: Any, hook: Callable[[Any], Any]) -> Iterator[None]:
    """Within the block, make `actor.state = value` assign `hook(value)`.

    Python has no hook on a single object, so the object belongs to a subclass meanwhile. Its own class stays as it is.
    """
    kind: Any = type(actor)
    _set_class(actor, _hooked_subclass(kind))
    _hooks[id(actor)] = hook
    try:
        yield
    finally:
        del _hooks[id(actor)]
        _set_class(actor, kind)


@functools.lru_cache(maxsize=1024)
def _hooked_subclass(kind: Any) -> Any:
    def assign(self: Any, name: str, value: Any) -> None:
        hook = _hooks.get(id(self)) if name == "state" else None
        kind.__setattr__(self, name, value if hook is None else hook(value))

    class Transparent(type(kind)):  # type: ignore[misc]
        """Hides the subclass from `__init_subclass__` and from ABCs, and passes `cls.name = value` on."""

        __subclasscheck__ = type.__subclasscheck__

        def mro(cls) -> list[type]:
            return [cast(type, cls), _Unannounced, *kind.__mro__]

        def __setattr__(cls, name: str, value: Any) -> None:
            setattr(kind, name, value)

    namespace = {name: getattr(kind, name) for name in ("__module__", "__qualname__", "_fdn_actor")}
    namespace |= {"__slots__": (), "__setattr__": assign, "__class__": property(lambda _: kind)}
    return type.__new__(Transparent, kind.__name__, (kind,), namespace)


class _Unannounced:
    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass
