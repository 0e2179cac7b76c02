"""The validated arguments of `App.model` and `App.vote`. An invalid declaration fails at the decorator."""

import collections.abc
import contextlib
import inspect
import math
import os
import re
import typing
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fdn.errors import BadRequest, ConfigError
from fdn.handlers.services import valid_name
from fdn.messages.payloads import decoder_for
from fdn.values.annotations import hints_of, signature, unless_undefined
from fdn.values.durations import Duration, to_seconds

__all__ = ("DeclaredModel", "DeclaredVote", "WeightSource", "declare_model", "declare_vote", "share_of")

_VERSION: Final = re.compile(r"[A-Za-z0-9_.-]{0,48}")
# `[ORGANISATION/]MODEL[@REVISION]`; the groups are the repository and the revision
_REPOSITORY: Final = re.compile(r"(\w[\w.-]*(?:/\w[\w.-]*)?)(?:@([\w./-]+))?")
_HUB_PREFIXES: Final = ("hf://", "hf:", "https://huggingface.co/")
_LISTS: Final = (list, collections.abc.Sequence, collections.abc.Iterable, collections.abc.Collection)
_RUN_HINT: Final = "write `def run(self, inputs: list[str]) -> list`, with one result for each input"


@dataclass(frozen=True, slots=True)
class WeightSource:
    """The source of a model's weights. A name such as `org/model` has both a `path` and a `repository`.

    Attributes:
        text: The declared value.
        path: The file or folder to use if it exists, or None.
        repository: The repository on the Hugging Face Hub, or empty.
        revision: The repository's branch, tag or commit, or None.
        files: Patterns of the files to take. Empty takes all files.
    """

    text: str
    path: Path | None
    repository: str
    revision: str | None
    files: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredModel:
    """One version of a model. `fdn.App.model` describes the fields."""

    name: str
    target: type
    version: str
    weights: WeightSource | None
    batch_tokens: int
    batch_max: float
    padding: float
    replicas_min: int
    replicas_max: float
    idle_s: float
    share: float | Callable[[Any], float | str] | None
    fallback: str
    isolated: bool = False
    timeout_s: float | None = None

    @property
    def streams(self) -> bool:
        """Whether `run` is a generator."""
        run = self.method("run")
        return inspect.isgeneratorfunction(run) or inspect.isasyncgenfunction(run)

    def method(self, name: str) -> Any:
        """Return a method of the class, or None."""
        return getattr(self.target, name, None)

    def input_decoder(self) -> Any:
        """Return the decoder of one input, from the annotation of `run`.

        Raises:
            ConfigError: `run` does not take a list of values that fdn can decode, or names an undefined type.
        """
        run = self.method("run")
        parameters = list(signature(run).parameters)[1:]
        try:
            kind = hints_of(run).get(parameters[0], list) if parameters else None
        except NameError as error:
            hint = "import the types that its annotations name"
            raise ConfigError(f"model {self.name!r}: `run` cannot be read: {error}", hint=hint) from error
        if kind is not Any and (typing.get_origin(kind) or kind) not in _LISTS:
            raise ConfigError(f"model {self.name!r}: `run` must take a list of inputs", hint=_RUN_HINT)
        try:
            return decoder_for(next(iter(typing.get_args(kind)), Any))
        except BadRequest as error:
            raise ConfigError(f"model {self.name!r}: `run` cannot take {kind}", hint=error.hint) from None


@dataclass(frozen=True, slots=True)
class DeclaredVote:
    """A service that sends each input to several models. `fdn.App.vote` describes the fields."""

    name: str
    models: tuple[str, ...]
    quorum: int
    by: Callable[[Any], Any] | None
    version: str = ""
    target: None = None


def declare_model(
    name: str,
    target: Any,
    *,
    weights: "str | os.PathLike[str] | None",
    files: str | Sequence[str],
    batch_tokens: int,
    batch_max: int | None,
    padding: float | str,
    replicas: int | tuple[int, int | None],
    idle: Duration | None,
    version: str,
    share: float | str | Callable[[Any], float | str] | None,
    fallback: str,
    isolated: bool = False,
    timeout: Duration | None = None,
) -> DeclaredModel:
    """Check the arguments of `App.model`.

    Raises:
        ConfigError: An argument or the class is invalid.
    """

    def refuse(what: str, hint: str) -> typing.NoReturn:
        raise ConfigError(f"model {name!r}: {what}", hint=hint)

    if not inspect.isclass(target) or not callable(getattr(target, "run", None)):
        refuse(f"{getattr(target, '__name__', target)} is not a class with a method `run`", _RUN_HINT)
    for option, count in (("batch_tokens", batch_tokens), ("batch_max", 1 if batch_max is None else batch_max)):
        if not _is_count(count, 1):
            refuse(f"{option}={count!r}", "expected a whole number of at least 1")
    pair: Any = replicas if isinstance(replicas, tuple | list) else (replicas, replicas)
    if len(pair) != 2 or not _is_count(pair[0], 0) or not (pair[1] is None or _is_count(pair[1], max(pair[0], 1))):
        refuse(f"replicas={replicas!r}", "expected a number of at least 1, or (fewest, most), such as (0, 4)")
    if not _VERSION.fullmatch(version := str(version).strip()):
        refuse(f"version={version!r}", "expected up to 48 letters, digits and _ . -")
    if fallback and valid_name(str(fallback)) == name:
        refuse("it is its own fallback", "name another model or service")
    if weights is None and files:
        refuse("files= is given without weights=", "name a folder or a repository in weights=")
    if share is not None and not version:
        refuse("share= is given without version=", 'name the version, such as version="2"')
    timeout_s = to_seconds("timeout", timeout, error=ConfigError)
    if timeout_s is not None and not (isolated and timeout_s > 0):
        refuse(f"timeout={timeout!r}", "expected a duration above 0, with isolated=True: no thread can be ended")
    load = getattr(target, "load", None)
    if not _accepts(load, 1 if weights is None else 2) or (weights is not None and load is None):
        takes = "self" if weights is None else "self, weights: Path"
        refuse(f"`load` does not fit weights={weights!r}", f"write `def load({takes})`, or change weights=")
    model = DeclaredModel(
        name=name,
        target=target,
        version=version,
        weights=None if weights is None else _source(weights, (files,) if isinstance(files, str) else tuple(files)),
        batch_tokens=batch_tokens,
        batch_max=batch_max or math.inf,
        padding=share_of("padding", padding),
        replicas_min=pair[0],
        replicas_max=pair[1] or math.inf,
        idle_s=math.inf if idle is None else to_seconds("idle", idle, error=ConfigError, longest=None, required=True),
        share=share if share is None or callable(share) else share_of("share", share),
        fallback=fallback or "",
        isolated=isolated,
        timeout_s=timeout_s,
    )
    # An annotation may name a type that is defined later, which is no error yet.
    with unless_undefined():
        model.input_decoder()
    return model


def declare_vote(name: str, models: Sequence[str], quorum: int | None, by: Callable[[Any], Any] | None) -> DeclaredVote:
    """Check the arguments of `App.vote`.

    Raises:
        ConfigError: An argument is invalid.
    """
    voters = () if isinstance(models, str) else tuple(valid_name(str(model)) for model in models)
    # The set is too small if a model is listed twice, or is the vote itself.
    if len(voters) < 2 or len({name, *voters}) <= len(voters):
        raise ConfigError(f"vote {name!r}: models={models!r}", hint="expected a list of two or more other models")
    quorum = len(voters) // 2 + 1 if quorum is None else quorum
    if not _is_count(quorum, 1) or quorum > len(voters):
        raise ConfigError(f"vote {name!r}: quorum={quorum!r}", hint=f"expected 1 to {len(voters)}")
    return DeclaredVote(name, voters, quorum, by)


def share_of(option: str, value: float | str) -> float:
    """Read a share from 0 to 1, given as `0.1` or `"10%"`.

    Raises:
        ConfigError: The value is no such share.
    """
    text = str(value).strip()
    with contextlib.suppress(ValueError):
        if 0 <= (share := float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)) <= 1:
            return share
    raise ConfigError(f"{option}={value!r}", hint='expected 0 to 1, or a percentage such as "10%"')


def _source(weights: Any, files: tuple[str, ...]) -> WeightSource:
    text = str(os.fspath(weights)).strip() if isinstance(weights, str | os.PathLike) else ""
    prefix = next((each for each in _HUB_PREFIXES if text.startswith(each)), "")
    found = _REPOSITORY.fullmatch(text.removeprefix(prefix).rstrip("/")) if isinstance(weights, str) else None
    if not text or (prefix and not found):
        raise ConfigError(f"weights={weights!r}", hint='expected a file, a folder, or "hf:ORGANISATION/MODEL"')
    path = None if prefix else Path(text).expanduser().absolute()
    # Without a prefix, only a name with a slash can be a repository.
    if found and (prefix or "/" in found[1]):
        return WeightSource(text, path, found[1], found[2], files)
    return WeightSource(text, path, "", None, files)


def _is_count(value: object, least: int) -> bool:
    return type(value) is int and value >= least


def _accepts(function: Any, count: int) -> bool:
    """Return whether a function can be called with `count` positional arguments. A missing function passes."""
    try:
        return function is None or bool(signature(function).bind(*range(count)))
    except TypeError:
        return False
