"""The body of a client's SUBSCRIBE on `data`: the options of the service that it registers. Spec 0001, section 4.7."""

from typing import Annotated, Final, Literal

import msgspec

from fdn.errors import BadRequest
from fdn.handlers.services import valid_name
from fdn.registry.description import MATCH_FIELDS, ServiceDescription

__all__ = ("ClientServiceOptions", "read_options")

_NOTE_CHARACTERS_MAX: Final = 256
_Names = Annotated[tuple[str, ...], msgspec.Meta(max_length=1024)]


class ClientServiceOptions(msgspec.Struct, frozen=True):
    """The options of one registration.

    Attributes:
        concurrency: The number of calls that the client accepts at once.
        mailbox_max: The number of calls that may wait for the client; 0 leaves that to the node.
        retries: The node's repetitions of an at-least-once cast whose handler has raised; None means the default.
        moved: Whether another node, or an earlier connection, has accepted this registration.

    The other attributes are those of `fdn.messages.offers.Offer`.
    """

    version: str = ""
    capabilities: tuple[str, ...] = ()
    concurrency: int = 64
    methods: _Names = ()
    idempotent: _Names = ()
    labels: dict[str, str] = {}
    weight: int = 1
    endpoint: str = ""
    health: Literal["passing", "warning", "critical"] = "passing"
    note: str = ""
    ready: bool = True
    mailbox_max: Annotated[int, msgspec.Meta(ge=0)] = 0
    retries: Annotated[int, msgspec.Meta(ge=0)] | None = None
    moved: bool = False


_decoder = msgspec.msgpack.Decoder(ClientServiceOptions | None)


def read_options(name: str, body: msgspec.Raw, calls_max: int) -> ClientServiceOptions:
    """Decode and validate the options of a service. `calls_max` bounds its running calls, and its waiting calls.

    Raises:
        BadRequest: The body cannot be read.
        ConfigError: The name, a method, a label, the weight or the endpoint is invalid.
    """
    try:
        options: ClientServiceOptions = _decoder.decode(body) or ClientServiceOptions()
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"SUBSCRIBE cannot be read: {error}") from None
    if options.concurrency < 1:
        raise BadRequest(f"concurrency={options.concurrency}", hint="expected at least 1")
    # A client of the last release keeps the labels that its former node has accepted, so an upgrade stops no service.
    labels = {key: it for key, it in options.labels.items() if not (options.moved and key in MATCH_FIELDS)}
    ServiceDescription(valid_name(name), labels, options.weight, options.endpoint)
    for method in options.methods:
        if not method or len(method) > _NOTE_CHARACTERS_MAX or not method.isprintable() or set(method) & set(".@ *"):
            raise BadRequest(f"service {name!r} has the method {method[:200]!r}", hint="expected a short name")
    return msgspec.structs.replace(
        options,
        capabilities=tuple(sorted(options.capabilities)),
        methods=tuple(sorted(set(options.methods))),
        note=options.note[:_NOTE_CHARACTERS_MAX],
        concurrency=min(options.concurrency, calls_max),
        mailbox_max=min(options.mailbox_max or calls_max, calls_max),
    )
