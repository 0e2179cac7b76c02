"""`@app.actor`. The function is a method of `fdn.App`."""

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from fdn.declarations import AppContents, is_redefinition, missing_name_error
from fdn.errors import ConfigError
from fdn.services.actors import declaration
from fdn.values.durations import Duration

__all__ = ("actor",)

T = TypeVar("T")


def actor(
    self: AppContents,
    name: str,
    *,
    idle: Duration | None = "10m",
    version: int = 1,
    migrations: Mapping[int, Callable[[Any], Any]] | None = None,
    match: str = "",
    together: Callable[[str], object] | None = None,
    mailbox_max: int | None = None,
    isolated: bool = False,
) -> Callable[[type[T]], type[T]]:
    """Declare an actor class. Each key has one object in the cluster, which runs one call at a time.

    `node.actor(CLASS, key)` calls the public methods. The attribute `state`, if the class annotates it, is saved before
    each reply. An attribute or parameter of the type `fdn.ActorContext` or `fdn.Node` is supplied.

    Args:
        name: Dotted name. It is also the name of the service that callers reach.
        idle: The time without a call after which an actor leaves memory. None keeps it there.
        version: The version of the state. A node never gets an actor that a higher version has saved.
        migrations: For an old version, a function that turns its state into the next version's, as plain values.
        match: Selects nodes by their tags, such as `gpu & !spot & zone=eu?`. `?` marks a preference.
        together: Returns the group of a key. Actors of one group, of any class, run on one node.
        mailbox_max: The maximum number of one actor's unanswered calls. None uses `actors.mailbox_max`.
        isolated: Give each actor a worker process of its own.

    Raises:
        ConfigError: The class or an option is invalid, or the name is taken.
    """
    if not isinstance(name, str):
        raise missing_name_error("actor", "cart", name)
    options = {"idle": idle, "version": version, "migrations": migrations, "match": match, "together": together}

    def declare(target: type[T]) -> type[T]:
        self._check_unused(f"the actor {name!r}")
        kept = [it for it in self.actors if it.name != name or not is_redefinition(it.target, target)]
        if any(it.name == name for it in (*kept, *self.services)):
            hint = "give each actor and service its own name"
            raise ConfigError(f"the app {self.name!r} declares {name!r} twice", hint=hint)
        self.actors[:] = [
            *kept,
            declaration.declare(target, name, mailbox_max=mailbox_max, isolated=isolated, **options),
        ]
        return target

    return declare
