"""Parses the description of a bridge socket, such as `req bind=5555 call=greet body=text`.

The first word is the type of the *program's* socket, because the operator knows that type. The option that says what
the socket does, such as `call` or `serve`, is its *use*. An option that would have no effect is refused.
"""

import dataclasses
import difflib
import math
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from fdn.bridge.bodies import BODIES
from fdn.errors import ConfigError, Error
from fdn.messages.subject_matching import valid_queue, valid_subject, valid_subscription
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid
from fdn.values.durations import NO_LIMIT_S
from fdn.values.text import full_address, trim, unquote
from fdn.values.text_files import read_text, user_path
from fdn.values.units import parse_duration

__all__ = ("KINDS", "BridgeOptions", "parse_socket", "read_sockets")

_TYPED: Final = "bind connect body limit secret keys server"  # the options of every typed socket
# For each type of socket: the options that select a use, each with its further options. "" is the default use.
_CALLER: Final = {
    "": "timeout retries concurrency envelope spread ttl lease",
    "call": "timeout retries concurrency envelope",
}
_REPLIER: Final = {"serve": "timeout concurrency envelope", "work": "timeout concurrency envelope retries"}
_PUBLISHING: Final = "durable timeout concurrency"
KINDS: Final[Mapping[str, Mapping[str, str]]] = {
    "req": _CALLER,
    "dealer": _CALLER,
    "rep": {**_REPLIER, "subscribe": "queue durable topic timeout concurrency retries"},
    "router": _REPLIER,
    "pub": {"": _PUBLISHING, "publish": _PUBLISHING},
    "sub": {"": "topic", "subscribe": "topic"},
    "push": {"cast": "timeout", "submit": "timeout concurrency spread", "publish": _PUBLISHING},
    "pull": {"subscribe": "queue topic timeout"},
    "tunnel": {"call": "bind limit timeout direct", "serve": "connect limit"},
}
_WORD: Final = re.compile(r"""#.*|(?:"[^"]*"|'[^']*'|\s*=\s*|[^\s,;])+""")  # a comment, or a word with quoted parts
_ADDRESSES: Final = ("bind", "connect")  # each may repeat, or have a list
# A word that continues a list of addresses: a port, or text with a colon and no `=`.
_FURTHER_ADDRESS: Final = re.compile(r"\d+|[^=]*:[^=]*")
_SWITCHES: Final = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)
_COUNT_MAX: Final = 1_000_000
_SECONDS_MAX: Final = 7 * 24 * 3600  # ZeroMQ counts milliseconds in 31 bits


@dataclasses.dataclass(frozen=True, slots=True)
class BridgeOptions:
    """The options of one socket. `docs/reference/bridge.md` describes each field.

    Zero and None select the default for the socket's use.
    """

    kind: str
    endpoints: tuple[Endpoint, ...]
    binds: bool
    use: str = ""  # such as `call`
    name: str = ""  # the value of that option: a service, a task, a subject or a pattern
    body: str = "raw"
    topic: str = ""
    envelope: str = ""
    queue: str = ""
    durable: bool = False
    spread: bool = False
    limit: int = 1000
    concurrency: int = 0
    retries: int | None = None
    timeout: float = 0.0
    heartbeat: float = 0.0
    ttl: float = 15.0
    lease: float = 0.0
    secret: Path | None = None
    keys: Path | None = None
    server: Path | None = None
    direct: bool = False

    @property
    def is_replier(self) -> bool:
        """Whether the program replies to the bridge's requests."""
        return self.kind in ("rep", "router")


def read_sockets(path: Path) -> list[BridgeOptions]:
    """Read a file with one socket on each line. Its paths of key files are relative to its folder."""
    sockets = [
        parse_socket(line, f"{path}:{number}", path.parent)
        for number, line in enumerate(read_text(path).split("\n"), 1)
        if _words(line)
    ]
    if not sockets:
        raise ConfigError(f"{path} describes no socket", hint="write lines such as: req bind=5555 call=greet")
    return sockets


def parse_socket(line: str, place: str, folder: Path = Path()) -> BridgeOptions:
    """Read one description.

    Raises:
        ConfigError: The description is invalid. The message begins with `place`.
    """
    try:
        kind, *words = _words(line)
        kind = _one_of(*KINDS)(kind.strip("-:"))
        values = _values(words)
        values |= {key: folder / values[key] for key in ("secret", "keys", "server") if key in values}
        return _checked(kind, values)
    except (ValueError, EndpointInvalid, Error) as error:
        raise ConfigError(f"{place}: {error}", hint="`fdn bridge --help` has examples") from None


def _words(line: str) -> list[str]:
    return [word for word in _WORD.findall(trim(line)) if not word.startswith("#")]


def _values(words: list[str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    last_key = ""
    for word in words:
        is_further_address = last_key in _ADDRESSES and _FURTHER_ADDRESS.fullmatch(word)
        key, equals, text = (last_key, "=", word) if is_further_address else word.partition("=")
        key = last_key = key.strip().lower()
        if key not in _READERS:
            near = difflib.get_close_matches(key, _READERS, n=1)
            advice = f"did you mean {near[0]}=?" if near else "write KEY=VALUE, such as bind=ADDRESS or connect=ADDRESS"
            raise ValueError(f"{key!r} is not an option; {advice}")
        if key in values and key not in _ADDRESSES:
            raise ValueError(f"{key}= appears twice")
        # Only a switch may stand without `=VALUE`, and it then means true.
        if not unquote(text) and (equals or _READERS[key] is not _switch):
            raise ValueError(f"{key}= needs a value")
        try:
            value = _READERS[key](unquote(text) or "true")
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None
        values[key] = (*values.get(key, ()), value) if key in _ADDRESSES else value
    return values


def _checked(kind: str, values: dict[str, Any]) -> BridgeOptions:
    """Check that the options suit each other and the socket's type, and return them. Raise `ValueError` if not."""
    uses = KINDS[kind]
    use = next((it for it in uses if it in values), "")
    # No use was given, and this type of socket has no default use.
    if use not in uses:
        raise ValueError(f"a {kind.upper()} needs {'= or '.join(uses)}=")
    if kind == "pull" and values.pop("durable", False):
        raise ValueError(
            "a PULL cannot acknowledge, so it would lose durable events; write rep in place of pull, with the same "
            "options, and let the program read with a REP socket, which sends an empty reply after each event"
        )
    allowed = f"{use} {uses[use]} {'' if kind == 'tunnel' else _TYPED}".split()
    # A heartbeat waits behind the data. On a one-way socket, it would end each connection whose queue is full.
    if kind in ("req", "dealer", "rep", "router"):
        allowed.append("heartbeat")
    if unused := [key for key in values if key not in allowed]:
        raise ValueError(f"{unused[0]}= has no effect here; this socket takes {', '.join(allowed)}")
    binds = "bind" in values
    if binds == ("connect" in values):
        raise ValueError("give bind=ADDRESS if the program connects, or connect=ADDRESS if the program binds")
    options = BridgeOptions(kind, values.pop("bind" if binds else "connect"), binds, use, values.pop(use, ""), **values)
    for number, endpoint in enumerate(options.endpoints):
        if not binds:
            endpoint.check_dialable()
        # TCP port 0 may repeat, because each bind then gets another free port.
        if endpoint in options.endpoints[:number] and (endpoint.port or endpoint.scheme != "tcp"):
            raise ValueError(f"{endpoint} appears twice")
    if kind == "pull" and not options.queue:
        raise ValueError("a PULL needs queue=GROUP")
    if kind == "rep" and use == "subscribe" and not (options.queue and options.durable):
        raise ValueError("a REP with subscribe= reads a durable group, and needs queue=GROUP durable=true")
    if kind in ("req", "rep") and options.envelope == "none":
        raise ValueError(f"a {kind.upper()} always has an envelope")
    if kind == "router" and binds and options.envelope != "id":
        raise ValueError(
            "a ROUTER that connects keeps late replies across connections, and would reply to the wrong request; set "
            "envelope=id if it returns all frames before the empty frame, or let it bind, or use a tunnel"
        )
    if "concurrency" in values and "durable" in allowed and not options.durable:
        raise ValueError("concurrency= needs durable=true")
    # Without `envelope=`, the socket's type decides: a REP echoes ids by itself, and a ROUTER does not.
    if use in _REPLIER and options.concurrency > 1 and (options.envelope or kind) not in ("id", "rep"):
        raise ValueError("concurrency= needs envelope=id, which matches replies with their requests")
    # With `secret`, exactly one of `keys` and `server` must be given; without it, neither.
    if bool(options.secret) != bool(options.keys) + bool(options.server):
        raise ValueError("CURVE needs secret=FILE, and either keys=FILE or server=FILE")
    return options


def _address(text: str) -> Endpoint:
    """Read an address. A port alone means loopback. ZeroMQ binds no host name, so `localhost` is replaced."""
    text = full_address(f"localhost:{text}" if text.isdigit() else text)
    if not text.startswith(("tcp://", "ipc://")):
        raise ValueError(f"{text!r} is none of PORT, tcp://HOST:PORT and ipc://PATH")
    return Endpoint.parse(text.replace("tcp://localhost:", "tcp://127.0.0.1:"))


def _one_of(*choices: str) -> Callable[[str], str]:
    def read(text: str) -> str:
        if text.lower() not in choices:
            raise ValueError(f"{text!r} is none of {', '.join(choices)}")
        return text.lower()

    return read


def _switch(text: str) -> bool:
    return _SWITCHES[_one_of(*_SWITCHES)(text)]


def _count(text: str, least: int = 1) -> int:
    if not text.isdecimal() or not least <= int(text) <= _COUNT_MAX:
        raise ValueError(f"{text!r} is not a whole number from {least} to {_COUNT_MAX}")
    return int(text)


def _seconds(text: str) -> float:
    if not 0.001 <= (seconds := parse_duration(text)) <= _SECONDS_MAX:
        raise ValueError(f"{text!r} is not between 1ms and 7d")
    return seconds


def _timeout(text: str) -> float:
    return NO_LIMIT_S if parse_duration(text) == math.inf else _seconds(text)


def _name(text: str) -> str:
    if not text.isprintable() or not re.fullmatch(r"""(?!fdn\.)[^\s="']+""", text):
        raise ValueError(f"{text!r} is not the name of a service or task")
    return text


_READERS: Final[Mapping[str, Callable[[str], Any]]] = {
    **dict.fromkeys(_ADDRESSES, _address),
    **dict.fromkeys(("call", "serve", "work", "cast", "submit"), _name),
    **dict.fromkeys(("durable", "spread", "direct"), _switch),
    **dict.fromkeys(("limit", "concurrency"), _count),
    **dict.fromkeys(("heartbeat", "ttl", "lease"), _seconds),
    **dict.fromkeys(("secret", "keys", "server"), user_path),
    "timeout": _timeout,
    "publish": valid_subject,
    "subscribe": valid_subscription,
    "queue": valid_queue,
    "retries": lambda text: _count(text, least=0),
    "body": _one_of(*BODIES),
    "topic": _one_of("frame", "word", "none"),
    "envelope": _one_of("id", "empty", "none"),
}
