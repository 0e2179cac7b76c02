"""`fdn bridge`: links programs with plain ZeroMQ sockets to the cluster."""

import asyncio
import contextlib
import functools
import resource
import signal
from collections.abc import Sequence
from pathlib import Path

import click

from fdn.bridge.bridge_end import BridgeEnd
from fdn.bridge.bridge_lifecycle import run_bridge
from fdn.bridge.options import BridgeOptions, parse_socket, read_sockets
from fdn.cli.examples import examples
from fdn.cli.log_setup import configure
from fdn.cli.options import Invocation, UserPath, cluster_options
from fdn.cli.output import Column, Output, Printer, note
from fdn.client.client import Client
from fdn.errors import ConfigError

__all__ = ("command",)

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_socket_option = functools.partial(click.option, multiple=True, metavar="SOCKET")


@examples(
    "fdn bridge --req 'bind=5555 call=greet' --rep 'connect=5556 serve=greet'",
    "fdn bridge --req bind=5555   # requests such as: fdn.kv.put color red",
    "fdn bridge --pub 'connect=5557 body=json' --sub 'bind=ipc:///tmp/events body=json'",
    "fdn bridge --push 'bind=5558 publish=jobs' --pull 'bind=5559 subscribe=jobs queue=workers'",
    "fdn bridge --rep 'bind=5562 subscribe=orders.> queue=billing durable=true'",
    "fdn bridge --tunnel 'bind=5560 call=broker' --tunnel 'connect=5561 serve=broker'",
    "fdn bridge --file bridge.conf",
)
@click.command("bridge")
@cluster_options
@_socket_option("--req", help="A REQ calls call=SERVICE, or the service or request that its first word names.")
@_socket_option("--dealer", help="A DEALER makes the requests of a REQ, many at once.")
@_socket_option(
    "--rep", help="A REP is serve=SERVICE, runs work=TASK, or acknowledges the events of subscribe=PATTERN."
)
@_socket_option("--router", help="A ROUTER is serve=SERVICE, or runs work=TASK.")
@_socket_option("--pub", help="A PUB publishes events under its topics; durable=true demands a stream.")
@_socket_option("--sub", help="A SUB receives the events that it subscribes to.")
@_socket_option("--push", help="A PUSH sends to cast=SERVICE, submit=TASK or publish=SUBJECT.")
@_socket_option("--pull", help="A PULL receives subscribe=PATTERN as a member of queue=GROUP.")
@_socket_option("--tunnel", help="Any socket: connections to bind= call=NAME reach connect= serve=NAME byte for byte.")
@click.option("-f", "--file", type=UserPath(path_type=Path), help="A file with lines such as: req bind=5555 call=greet")
@click.option("--key-file", type=UserPath(), help="The bridge's client key for the cluster.")
@click.option("--insecure", is_flag=True, help="Bind beyond loopback without CURVE.")
@click.pass_obj
def command(
    invocation: Invocation, /, file: Path | None, key_file: str | None, insecure: bool, **kinds: Sequence[str]
) -> None:
    """Link programs with plain ZeroMQ sockets to the cluster, until Ctrl-C.

    Each option names the type of your program's socket, and may be repeated. SOCKET is a list of KEY=VALUE. Give
    bind=ADDRESS if the program connects, and connect=ADDRESS if the program binds. ADDRESS is a port on loopback,
    tcp://HOST:PORT or ipc://PATH; separate several by commas. body= is raw (the default), text, json or msgpack. For
    CURVE, give secret=FILE and keys=FILE. Between two ZeroMQ programs, --tunnel carries every pattern. At its end, the
    command prints each socket's counts of messages.
    """
    socket_options = [parse_socket(f"{kind} {text}", f"--{kind} {text!r}") for kind in kinds for text in kinds[kind]]
    socket_options += read_sockets(file) if file else []
    if not socket_options:
        raise click.UsageError("describe a socket, such as --req 'bind=5555 call=greet'")
    for options in socket_options:
        # A socket binds to an interface by its name, and `lo` is the loopback interface.
        exposed = [it for it in options.endpoints if options.binds and not it.is_loopback and it.host != "lo"]
        if exposed and not (options.secret or insecure):
            curve = "" if options.kind == "tunnel" else " add secret=FILE keys=FILE for CURVE,"
            raise ConfigError(
                f"every host that reaches {exposed[0]} could act with the bridge's permissions",
                hint=f"bind 127.0.0.1,{curve} or pass --insecure",
            )
    # A relayed connection takes three descriptors.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    _report(invocation, asyncio.run(_run(invocation, socket_options, key_file)))


def _report(invocation: Invocation, sockets: list[BridgeEnd]) -> None:
    rows = [{"socket": str(it), **it.counts()} for it in sockets]
    if invocation.is_json:
        Printer(Output.NDJSON).emit({"sockets": rows})
    else:
        invocation.emit(rows, *map(Column, rows[0]))


async def _run(invocation: Invocation, socket_options: list[BridgeOptions], key_file: str | None) -> list[BridgeEnd]:
    settings = invocation.load({"key_file": key_file}).settings
    configure(settings.log)
    new_client = functools.partial(
        Client,
        *invocation.targets(),
        cluster=settings.cluster,
        timeout=invocation.timeout_s,
        key_file=settings.key_file,
    )
    loop = asyncio.get_running_loop()
    stopped: asyncio.Future[None] = loop.create_future()

    def on_signal(number: int) -> None:
        for each in _STOP_SIGNALS:  # the second signal ends the process at once, also while the loop is busy
            signal.signal(each, signal.SIG_DFL)
        if stopped.done():
            signal.raise_signal(number)
        stopped.set_result(None)

    def on_hangup() -> None:
        if not stopped.done():  # a closing terminal may send the signal twice
            stopped.set_result(None)

    def on_ready(sockets: list[BridgeEnd]) -> None:
        for number in _STOP_SIGNALS:
            loop.add_signal_handler(number, on_signal, number)
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # respect `nohup`
            loop.add_signal_handler(signal.SIGHUP, on_hangup)
        for socket in sockets:
            key = socket.public_key and f" with the public key {socket.public_key}"
            verb = "runs at" if socket.options.binds else "connects to"
            note(f"the bridge for a {socket.options.kind.upper()} {verb} {socket.address}{key}")
        if invocation.is_json:
            _report(invocation, sockets)

    return await run_bridge(socket_options, new_client, on_ready, stopped, invocation.timeout_s)
