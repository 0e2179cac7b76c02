"""`fdn dashboard`: serve the cluster's web page from this machine."""

import dataclasses
import threading
from typing import Final

import click

from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, UserPath, cluster_options
from fdn.cli.output import Output, Printer, note

__all__ = ("DEFAULT_LISTEN", "command")

DEFAULT_LISTEN: Final = "127.0.0.1:7390+"


@examples("fdn dashboard --open", "fdn dashboard --listen 0.0.0.0:7390 --tokens-file tokens")
@click.command("dashboard")
@cluster_options
@click.option("--open", "opens", is_flag=True, help="Open the page in the default browser.")
@click.option("--listen", metavar="HOST:PORT", default=DEFAULT_LISTEN, show_default=True, help="Address of the page.")
@click.option("--tokens-file", type=UserPath(), metavar="FILE", help="File with lines ROLE NAME TOKEN.")
@click.pass_obj
def command(invocation: Invocation, /, opens: bool, listen: str, tokens_file: str | None) -> None:
    """Serve the cluster's web page, until Ctrl-C.

    The page stays up while any member is reachable. Beyond loopback, and for a cluster with keys, it needs a token.
    Without a tokens file, the command then prints links with tokens for this run.
    """
    import asyncio

    from fdn.hosting.processes.interrupt import Interrupt
    from fdn.values.addresses import parse_listen

    listen, given = listen or DEFAULT_LISTEN, invocation.load().settings
    section = given.section("dashboard")
    settings = dataclasses.replace(section, listen=listen, tokens_file=tokens_file or section.tokens_file)
    with connected(invocation) as client:
        seeds = list(dict.fromkeys((client.endpoint, *given.join)))

    async def serve() -> None:
        from fdn.services.dashboard.server import serve_as_client

        with Interrupt() as interrupt:
            async with serve_as_client(seeds, given.cluster, given.key_file, settings, invocation.timeout_s) as server:
                link, reader_link = server.link(), server.link("reader")
                if invocation.is_json:
                    Printer(Output.NDJSON).emit(
                        {"url": link, "reader_url": reader_link if reader_link != link else None}
                    )
                else:
                    click.echo(link if link == reader_link else f"operator: {link}\nreader:   {reader_link}")
                    note("Ctrl-C ends the dashboard")
                if not parse_listen(listen).base.is_loopback:
                    note(
                        "note: HTTP carries tokens unencrypted; use a TLS proxy or an SSH tunnel on untrusted networks"
                    )
                if opens:  # a browser's command may not return
                    threading.Thread(target=_open, args=(server.one_time_link(),), daemon=True).start()
                await interrupt.first.wait()

    asyncio.run(serve())


def _open(link: str) -> None:
    import webbrowser

    if not webbrowser.open(link):
        note("note: no browser was found; open the address yourself, or set BROWSER")
