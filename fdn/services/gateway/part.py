"""The HTTP gateway as a part of a node."""

import dataclasses
import logging
from collections.abc import Iterator

from fdn.errors import ConfigError, Error, to_wire
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.parts.part import Part
from fdn.services.gateway.requests import ForwardReport, ReportOutcome
from fdn.services.gateway.server import GatewayServer
from fdn.services.gateway.tokens import GatewayTokens
from fdn.services.gateway.workers import unknown_run
from fdn.services.http.ports import open_first_free
from fdn.values.addresses import parse_listen
from fdn.warnings.problems import Problem

__all__ = ("GatewayPart", "GatewayStats")

_log = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True)
class GatewayStats:
    """The statistics of one node's gateway.

    Attributes:
        address: Where it listens, as http://HOST:PORT.
        open: The number of requests and streams in flight.
        answered: The number of responses since the start, by status.
    """

    address: str
    open: int
    answered: dict[str, int]


class GatewayPart(Part):
    """Runs the gateway's server. It starts with the node if `gateway.listen` is set."""

    _server: GatewayServer | None = None
    _tokens: GatewayTokens | None = None

    async def start(self) -> None:
        """Load the tokens, and start listening.

        Raises:
            ConfigError: Tokens are required but not configured, or cannot be read.
            Conflict: The port is taken.
        """
        kernel = self.kernel
        settings = kernel.settings.section("gateway")
        if not settings.listen:
            return
        if settings.tokens_file:
            self._tokens = GatewayTokens(settings.tokens_file)
        elif kernel.access is not None or not parse_listen(settings.listen).base.is_loopback:
            where = "on a node with keys" if kernel.access else f"at {settings.listen}, beyond loopback,"
            hint = "set gateway.tokens_file to a file with lines `NAME TOKEN`"
            raise ConfigError(f"the gateway {where} needs tokens", hint=hint, key="gateway.tokens_file")
        self._server = GatewayServer(kernel, settings, self._tokens)
        await open_first_free(self._server.listener.open, settings.listen)
        _log.info("node %s has its gateway at %s", kernel.identity.name, self._server.listener.address)

    def on_ready(self) -> None:
        if self._server is not None:
            self._server.is_serving = True

    @responds_to(ForwardReport)
    async def _report(self, request: ForwardReport) -> ReportOutcome:
        try:
            if self._server is None:
                raise unknown_run(request.run)
            return ReportOutcome(await self._server.operations.take_forwarded(request))
        except Error as error:
            return ReportOutcome(error=to_wire(error))

    async def drain(self) -> None:
        if self._server is not None:
            await self._server.drain()

    def unfinished(self) -> int:
        return 0 if self._server is None else len(self._server.open)

    async def close(self) -> None:
        if self._server is not None:
            await self._server.close()

    def stats(self) -> GatewayStats:
        if self._server is None:
            return GatewayStats("", 0, {})
        answered = {str(status): count for status, count in sorted(self._server.status_counts.items())}
        return GatewayStats(self._server.listener.address, self.unfinished(), answered)

    def problems(self) -> Iterator[Problem]:
        if self._tokens is not None:
            self._tokens.refresh()
            if self._tokens.fault:
                node = self.kernel.identity.name
                sentence = f"the gateway of node {node} refuses tokens"
                yield Problem(
                    kind="gateway_tokens", subject=node, sentence=sentence, reason=self._tokens.fault, node=node
                )
