"""The `FDN_*` environment variables that supply the arguments that a program omits from its client."""

import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from fdn.errors import BadRequest, ConfigError
from fdn.values.text import TRUTH_WORDS, full_address, unquote

__all__ = (
    "DEFAULT_CLUSTER",
    "NO_KEY",
    "check_strictness",
    "cluster_of",
    "key_file_of",
    "seeds_of",
    "valid_client_name",
)


class _Default(str):
    """The default value of an argument. A variable overrides it, but not an equal string that a caller passes."""

    __slots__ = ()


DEFAULT_CLUSTER: Final[str] = _Default("fdn")
NO_KEY: Final[str] = _Default("")


def seeds_of(given: Sequence[str], env: Mapping[str, str]) -> tuple[str, ...]:
    """Return the given addresses, or else those of `FDN_JOIN`. Each text may list several addresses.

    Raises:
        BadRequest: There is no address, or an address is not text.
    """
    if not all(isinstance(seed, str) for seed in given):
        raise BadRequest(
            f"Client{tuple(given)!r}: expected addresses as text", hint="unpack a list: Client(*addresses)"
        )
    # An empty argument stays, so that its error names it.
    seeds = [seed for text in given for seed in _entries(text) or [text]] or _entries(env.get("FDN_JOIN", ""))
    if not seeds:
        raise BadRequest(
            "Client() needs an address", hint="name a node: Client('tcp://127.0.0.1:7400'), or set FDN_JOIN"
        )
    return tuple(map(full_address, seeds))


def valid_client_name(name: object) -> str:
    """Return `name` if it is empty, or can follow the `@` of a target.

    Raises:
        ConfigError: The name has another form.
    """
    if not isinstance(name, str) or (name and not re.fullmatch(r"[A-Za-z0-9._-]{1,64}", name)):
        raise ConfigError(f"client name {name!r} is not a name", hint="use 1 to 64 letters, digits, ., - and _")
    return name


def cluster_of(given: str | None, env: Mapping[str, str], seeds: Sequence[str] = ()) -> str:
    """Return the given cluster name, or else `FDN_CLUSTER`, or else the default name.

    For `seeds` in a `ProcessCluster` of this process, the default is that cluster's name.
    """
    if given is None or given is DEFAULT_CLUSTER:
        of_tests = list(getattr(sys.modules.get("fdn.testing.processes"), "_clusters", ()))
        names = (it.name for it in of_tests for node in it.nodes if node.ready.get("endpoint") in seeds and node.runs)
        return unquote(env.get("FDN_CLUSTER", "")) or next(names, str(DEFAULT_CLUSTER))
    return given


def key_file_of(given: str | None, env: Mapping[str, str], seeds: Sequence[str] = ()) -> str:
    """Return the given key file, or else `FDN_KEY_FILE`. An empty path means no key.

    `fdn.Node` reads no variables, so the variable does not apply to `seeds` that are keyless nodes of this process.
    """
    if given is not None and given is not NO_KEY:
        return given
    named = unquote(env.get("FDN_KEY_FILE", ""))
    if named and seeds and given is NO_KEY:
        # The running nodes of this process. If `fdn.node` is not imported yet, there are none.
        nodes = list(getattr(sys.modules.get("fdn.node"), "_running", ()))
        own = {it for node in nodes if not node.settings.key_file for it in (node.endpoint, *node._bound)}
        if own.issuperset(seeds):
            return ""
    return named


def check_strictness(strict: bool | None, warnings_off: Iterable[str] | None, env: Mapping[str, str]) -> None:
    """Check the two settings about warnings, which a client shares with nodes. A client has no warning.

    Raises:
        ConfigError: `strict` is neither true nor false, or `warnings_off` is no list.
    """
    source, value = ("FDN_STRICT", env.get("FDN_STRICT", "")) if strict is None else ("strict", strict)
    if (unquote(str(value)).lower() or "false") not in TRUTH_WORDS:
        raise ConfigError(f"{source} is {value!r}", hint="expected true or false", key="strict")
    if warnings_off:
        from fdn.warnings import checked_ids  # imported late, because most clients do not need it

        checked_ids(warnings_off)


def _entries(variable: str) -> list[str]:
    """Split a variable's value at commas and whitespace, and remove quotes and enclosing brackets."""
    listed = unquote(variable)
    if not listed:
        return []
    if re.fullmatch(r"""\[\s*(["'].*)?\]""", listed, re.DOTALL):  # a list as in TOML or JSON
        listed = listed[1:-1]
    return [*filter(None, map(unquote, re.split(r"[,\s]", listed)))]
