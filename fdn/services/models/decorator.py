"""`@app.model` and `app.vote`. Each function is a method of `fdn.App`."""

import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from fdn.declarations import AppContents, is_redefinition, missing_name_error
from fdn.errors import ConfigError
from fdn.handlers.services import valid_name
from fdn.services.models.declaration import declare_model, declare_vote
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.node import Node

__all__ = (
    "model",
    "vote",
)

T = TypeVar("T")


def model(
    self: AppContents,
    name: str,
    *,
    weights: "str | os.PathLike[str] | None" = None,
    files: str | Sequence[str] = (),
    batch_tokens: int = 4096,
    batch_max: int | None = None,
    padding: float | str = 0.05,
    replicas: int | tuple[int, int | None] = (0, None),
    idle: Duration | None = "10m",
    version: str = "",
    share: "float | str | Callable[[Node], float | str] | None" = None,
    fallback: str = "",
    isolated: bool = False,
    timeout: Duration | None = None,
) -> Callable[[T], T]:
    """Declare a model: a class with `load(weights)` and `run(inputs)`. Callers pass one input to `name`.

    `run` takes a list of inputs, and returns one result for each. A `run` that is a generator yields one item for
    each input at every step, and callers use `stream`. The optional `size(input)` returns an input's tokens, and
    the optional `unload()` releases resources.

    Args:
        name: The dotted name that callers use.
        weights: A file, a folder, or a repository of the model hub, such as `hf:Xenova/all-MiniLM-L6-v2@main`.
            `load` gets the local path.
        files: Patterns of the files to take from `weights`, such as `onnx/model.onnx`. Empty takes all files.
        batch_tokens: The limit for a batch's count times its longest input. A longer input runs alone.
        batch_max: The limit for a batch's count. None sets no limit.
        padding: The share of a batch that may be padding. 1 lets inputs of any length share a batch.
        replicas: The number of nodes that hold the model, or a pair of the fewest and the most.
            A node holds at most one replica, so a smaller cluster has fewer.
        idle: The time without a call after which a replica unloads. None keeps it loaded.
        version: The model's version. Several versions can run at once.
        share: This version's share of the calls, such as `0.1` or `"10%"`, or a function of the node that returns
            it. Versions without a share divide the rest.
        fallback: A model or service that answers when this model fails.
        isolated: Keep the instance in a worker process, so that a crash or a hang does not harm the node.
        timeout: With `isolated`, the time limit of one batch, or of one step of a generator.

    Raises:
        ConfigError: The class or an option is invalid.
    """
    if not isinstance(name, str):
        raise missing_name_error("model", "embed", name)
    valid_name(name)

    def declare(target: T) -> T:
        model = declare_model(
            name,
            target,
            weights=weights,
            files=files,
            batch_tokens=batch_tokens,
            batch_max=batch_max,
            padding=padding,
            replicas=replicas,
            idle=idle,
            version=version,
            share=share,
            fallback=fallback,
            isolated=isolated,
            timeout=timeout,
        )
        _add_model(self, model)
        return target

    return declare


def vote(
    self: AppContents,
    name: str,
    models: Sequence[str],
    *,
    quorum: int | None = None,
    by: Callable[[Any], Any] | None = None,
) -> None:
    """Declare a service that puts each question to several models or services at once.

    A call returns a map with `answer`, `votes`, `answers` and `errors` as soon as `quorum` answers are equal. It
    raises `Conflict` if no answer reaches the quorum.

    Args:
        name: The dotted name that callers use.
        models: The names of the voters.
        quorum: The number of equal answers that decides. None means a majority.
        by: Returns the part of an answer that is compared, such as its label. None compares whole answers.

    Raises:
        ConfigError: An argument is invalid.
    """
    _add_model(self, declare_vote(valid_name(name), models, quorum, by))


def _add_model(app: AppContents, model: Any) -> None:
    """Add a model or vote to an app. It replaces an earlier one only if the same declaration has run again."""
    app._check_unused(f"the model {model.name!r}")
    existing = next((it for it in app.models if (it.name, it.version) == (model.name, model.version)), None)
    if existing is not None and existing != model and not is_redefinition(existing.target, model.target):
        raise ConfigError(
            f"the app {app.name!r} declares the model {model.name!r} twice",
            hint="give each declaration its own name, or its own version=",
        )
    app.models[:] = [*(it for it in app.models if it is not existing), model]
