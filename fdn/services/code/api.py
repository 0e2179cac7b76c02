"""`node.code` and `client.code`, the handle for queries about the code that the cluster runs."""

from typing import Final

from msgspec.structs import replace

from fdn.services.code.outline import CodeDefinition
from fdn.services.code.requests import (
    CodeAnswer,
    CodeCaller,
    CodeQuery,
    FindCallers,
    FindDefinitions,
    GetSource,
    IndexCode,
    IndexShare,
    ListRunning,
    ModuleVersion,
    SourceText,
)
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import A, Port
from fdn.values.durations import Duration

__all__ = ("SEARCH_TIMEOUT_S", "CodeIndex")

# The first search parses source, and may also have to wait out a member that fails meanwhile.
SEARCH_TIMEOUT_S: Final = 180.0


class CodeIndex(Handle):
    """The code that the cluster's members run. Each method raises `NotFound` for a name that matches nothing."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def running(self, module: str = "", *, timeout: Duration | None = None) -> CodeAnswer[ModuleVersion]:
        """Return which version of a module and its submodules runs where. The default is the whole application."""
        return await self._send_request(ListRunning(module), timeout)

    async def find(self, name: str, *, timeout: Duration | None = None) -> CodeAnswer[CodeDefinition]:
        """Return the definitions of a Python name, of the end of one, or of a service's method. `*` is a wildcard."""
        return await self._send_request(FindDefinitions(name), timeout)

    async def callers(self, name: str, *, timeout: Duration | None = None) -> CodeAnswer[CodeCaller]:
        """Return the callers that were read in the source, and those that were seen in real calls."""
        return await self._send_request(FindCallers(name), timeout)

    async def source(self, name: str, *, digest: str = "", timeout: Duration | None = None) -> CodeAnswer[SourceText]:
        """Return the source of a module or definition as the members loaded it. `digest` selects one version."""
        return await self._send_request(GetSource(name, digest), timeout)

    async def index(self, *, timeout: Duration | None = None) -> CodeAnswer[IndexShare]:
        """Parse all modules now, and return each member's share. A search otherwise parses what it needs."""
        return await self._send_request(IndexCode(), timeout)

    async def _send_request(self, query: CodeQuery[A], timeout: Duration | None) -> A:
        request = replace(query, wait_s=min(self._port.timeout_s, SEARCH_TIMEOUT_S / 4))
        return await self._port.send_request(request, SEARCH_TIMEOUT_S if timeout is None else timeout)
