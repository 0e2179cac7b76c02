"""The public declarations of the live configuration: `Config`, `option`, `Secret` and `in_share`.

The module also makes snapshots immutable, and tracks which fields a program reads. `fdn config drift` lists the unread
paths from that.
"""

import contextlib
import copy
import dataclasses
import functools
import hashlib
import hmac
import re
from collections.abc import Callable
from typing import Any, ClassVar, Final, Literal, NoReturn, TypeVar, dataclass_transform

import msgspec

from fdn.errors import ConfigError, Denied
from fdn.keys.sealed_secrets import MASK
from fdn.values.annotations import own_annotations

__all__ = (
    "Config",
    "Secret",
    "declared_subclasses",
    "frozen",
    "in_share",
    "option",
    "reset_read_tracking",
    "track_reads",
)

_C = TypeVar("_C", bound="Config")
# the class attribute under which a subclass from `track_reads` keeps its properties
_TRIPWIRES: Final = "__tripwires__"


class Secret:
    """Text that fdn masks in all output. Use it as the type of a `Config` field."""

    __slots__ = ("_text",)

    def __init__(self, text: str = "") -> None:
        if not isinstance(text, str):
            raise TypeError("a secret is a string")
        self._text = text

    def reveal(self) -> str:
        """Return the text.

        Raises:
            Denied: A client received this secret masked.
        """
        if self._text == MASK:
            raise Denied("this secret is masked", hint="ask for it with `config.reveal(PATH)`")
        return self._text

    def __repr__(self) -> str:
        return MASK

    def __bool__(self) -> bool:
        return bool(self._text)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and hmac.compare_digest(self._text.encode(), other._text.encode())

    def __hash__(self) -> int:
        return hash(self._text)


def option(
    *,
    unit: Literal["s", "bytes"] | None = None,
    eventual: Literal["latest", "majority", "structural"] | None = None,
    per_node: bool = False,
    never_take_back: bool = False,
    **constraints: Any,
) -> msgspec.Meta:
    """Describe a `Config` field: `timeout_s: Annotated[float, fdn.option(gt=0, le=60)] = 2.0`.

    Args:
        unit: Accept durations such as "250ms", or sizes such as "8MiB". A name with `_s` or `bytes` implies the unit.
        eventual: Keep the field writable without a majority, and merge concurrent values by this policy.
        per_node: Files and variables may give each node another value, which is not drift.
        never_take_back: The healer never takes a release of this field back. Use it for a kill switch.
        **constraints: Arguments of `msgspec.Meta`, such as `ge`, `le`, `pattern`, `max_length` and `description`.

    Raises:
        ConfigError: The unit or the policy is unknown.
    """
    if unit not in (None, "s", "bytes"):
        raise ConfigError(f"unit={unit!r}", hint='expected "s" or "bytes"')
    if eventual not in (None, "latest", "majority", "structural"):
        raise ConfigError(f"eventual={eventual!r}", hint='expected "latest", "majority" or "structural"')
    extra = {"unit": unit, "eventual": eventual, "per_node": per_node, "never_take_back": never_take_back}
    return msgspec.Meta(**constraints, extra=extra)


def in_share(share: float, flag: str, user: object) -> bool:
    """Return whether a feature flag is on for a user. All processes agree, and a growing share keeps its users.

    Args:
        share: The share of all users, from 0 to 1.
        flag: The flag's name. Each name selects other users.
        user: The user's id, which is compared as text.
    """
    digest = hashlib.blake2b(f"{flag}\0{user}".encode(errors="surrogatepass"), digest_size=6).digest()
    # the 6-byte digest is uniform below 2**48
    return int.from_bytes(digest) < share * 2**48


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(dataclasses.field,))
class Config:
    """The base of a typed section of the live configuration. Each subclass is a frozen dataclass.

    ```python
    class Shop(fdn.Config):
        timeout_s: Annotated[float, fdn.option(gt=0, le=60)] = 2.0
    ```

    The path of this field is `shop.timeout_s`; `class Shop(fdn.Config, name="store")` names the section. Each field
    needs a default, and may be another `Config`. `__post_init__` may raise `ValueError` to refuse a combination.
    Keep that method quick, because it runs on the node's control plane.
    """

    __section__: ClassVar[str]
    __dataclass_fields__: ClassVar[dict[str, Any]]

    def __init_subclass__(cls, name: str = "") -> None:
        # a subclass that `track_reads` has generated, and no new section
        if _TRIPWIRES in vars(cls):
            return
        cls.__section__ = name or re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", cls.__name__).lower().strip("_")
        if cls.__section__ == "fdn" or not re.fullmatch(r"[a-z][a-z0-9_]{0,63}", cls.__section__):
            raise ConfigError(
                f"{cls.__section__!r} cannot name a section", hint='pass name="..." of a-z 0-9 _, other than "fdn"'
            )
        for field, annotation in own_annotations(cls).items():
            default = vars(cls).get(field)
            # a dataclass refuses mutable defaults, so each becomes a factory of copies
            if isinstance(default, list | dict | set) and "ClassVar" not in str(annotation):
                setattr(cls, field, dataclasses.field(default_factory=functools.partial(copy.deepcopy, default)))
        dataclasses.dataclass(frozen=True, kw_only=True)(cls)

    def __reduce__(self) -> tuple[Any, ...]:
        # `self.__class__` is the declared class even for a tracked snapshot, whose generated class cannot be pickled
        return object.__new__, (self.__class__,), vars(self)


def track_reads(snapshot: _C, prefix: str, on_read: Callable[[str], object]) -> _C:
    """Make a new snapshot call `on_read` with the path of each field at its first read.

    The snapshot gets a subclass of its own, with one property (a *tripwire*) for each field. A tripwire deletes itself
    when it is read, so later reads cost as little as those of any attribute. It stays while `on_read` returns true.
    """
    kind, tripwires = type(snapshot), {}

    def first_read(name: str, self: Config) -> Any:
        if not on_read(f"{prefix}.{name}"):
            with contextlib.suppress(AttributeError):  # another thread has deleted the property
                delattr(type(self), name)
        return vars(self)[name]

    for name, value in vars(snapshot).items():
        tripwires[name] = property(functools.partial(first_read, name))
        if isinstance(value, Config):
            track_reads(value, f"{prefix}.{name}", on_read)
    # `__class__` reports the declared class, so that dataclass equality and pickling ignore the subclass
    names = {_TRIPWIRES: tripwires, "__class__": kind, "__module__": kind.__module__, **tripwires}
    object.__setattr__(snapshot, "__dict__", dict(vars(snapshot).items()))  # CPython reads an unshared dict faster
    object.__setattr__(snapshot, "__class__", type(kind.__name__, (kind,), names))
    return snapshot


def reset_read_tracking(snapshot: Config) -> None:
    """Make a snapshot report the next read of each field again."""
    for name, tripwire in getattr(snapshot, _TRIPWIRES).items():
        setattr(type(snapshot), name, tripwire)
        if isinstance(value := vars(snapshot)[name], Config):
            reset_read_tracking(value)


def declared_subclasses(kind: type[Config]) -> list[type[Config]]:
    """Return the direct subclasses of `kind`, without those that `track_reads` has generated."""
    return [each for each in kind.__subclasses__() if _TRIPWIRES not in vars(each)]


def frozen(value: Any) -> Any:
    """Return a value whose lists, sets and dicts cannot be changed."""
    if isinstance(value, dict):
        return _FrozenDict({key: frozen(each) for key, each in value.items()})
    if type(value) in (list, tuple):
        return (_FrozenList if isinstance(value, list) else tuple)(map(frozen, value))
    if isinstance(value, Config):
        # a `Config` is frozen in place, through its `__dict__`
        vars(value).update(frozen(vars(value)))
    return frozenset(value) if isinstance(value, set) else value


def _refuse_mutation(*arguments: Any, **keywords: Any) -> NoReturn:
    raise TypeError("a configuration snapshot is immutable; copy the value, or change it with `config.set`")


class _FrozenDict(dict[Any, Any]):
    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse_mutation

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _FrozenList(list[Any]):
    __setitem__ = __delitem__ = __iadd__ = __imul__ = _refuse_mutation
    append = clear = extend = insert = pop = remove = reverse = sort = _refuse_mutation

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)
