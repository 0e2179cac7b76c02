"""The base class of a node's parts. `fdn.parts` declares them, and `fdn.runtime.parts.part_host` runs them.

A *part* is a feature that plugs into the node's kernel, such as consensus or timers. It runs on one *plane*: on the
control plane's loop, or on the user's loop.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from fdn.errors import NotFound, Overloaded
from fdn.runtime.parts.hand_over import PendingMove, StopSafety

if TYPE_CHECKING:
    import msgspec

    from fdn.assembly.kernel import Kernel
    from fdn.declarations import DeclaredService
    from fdn.parts import PartOf
    from fdn.runtime.control.ask_all import ClusterAnswers
    from fdn.runtime.membership.view import View
    from fdn.system_requests.typed import Request
    from fdn.warnings.problems import Problem

__all__ = ("Part",)


class Part:
    """One feature of a node. Every method has a default.

    The constructor runs on the control plane's loop and only stores values. Acquire resources in `start`.
    """

    def __init__(self, kernel: "Kernel", declared: "PartOf") -> None:
        self.kernel = kernel
        self.declared = declared

    # -- called on the loop of the part's plane

    async def start(self) -> None:
        """Acquire resources. A part that is `needed` starts before the node joins a cluster."""

    async def declare(self, declarations: Sequence[Any]) -> Iterable["DeclaredService"]:
        """Accept new values of `PartOf.declared`, before the node is ready. Return the services that implement them."""
        return ()

    async def on_declared(self) -> None:
        """Check the declarations together. All have arrived, and the node is about to offer its services."""

    def on_ready(self) -> None:
        """Begin the part's own work. The node has joined, entered its lifespans and offered its services."""

    def idle_s(self) -> float:
        """Return the seconds until this part's next planned work, for `fdn.testing.Cluster.skip`. 0 means busy."""
        return float("inf")

    def skip(self, seconds: float) -> None:
        """Move planned work `seconds` closer after a jump of the wall clock. Only a test passes more than 0."""

    def on_view(self, view: "View") -> None:
        """Handle a view of the members and their records. Called once after `start`, and then after each change."""

    async def drain(self) -> None:
        """Begin no new work, and return when the work in progress has ended."""

    async def hand_over(self) -> Sequence[PendingMove]:
        """Move what the part stores to other members, and return the moves that have not ended.

        A retiring node repeats the call until the result is empty, and once more after its drain.
        """
        return ()

    def is_safe_to_stop(self) -> StopSafety:
        """Return what the cluster loses if this node stops now and never returns."""
        return StopSafety()

    async def interrupt(self) -> None:
        """Stop the program's code that has outlasted the drain, with a timeout. The lifespans exit afterwards."""

    async def leave(self) -> None:
        """Hand responsibilities over, with a timeout on each wait. The node has drained; its links are open."""

    async def close(self) -> None:
        """Release all resources. The host also calls this after a `start` that failed."""

    async def respond[A](self, request: "Request[A]", timeout_s: float | None) -> A:
        """Handle a typed request with the method that `@responds_to` marks. The permission has been checked.

        `timeout_s` is how long the node's own handle waits, and None for any other requester.
        """
        from fdn.runtime.control.request_dispatch import dispatch

        return await dispatch(request, self)

    async def respond_without_notes[A](self, request: "Request[A]") -> A:
        """Handle a typed request of a client without the feature `notes`, whose exit cannot reach into bins."""
        from fdn.system_requests.typed import packed_without_notes

        reply: A = packed_without_notes(await self.respond(request, None), request.PACKED)
        return reply

    def stats(self) -> Any:
        """Return the part's counters as a frozen dataclass, or None."""

    def problems(self) -> Iterable["Problem"]:
        """Return what is wrong now, from state in memory. While a client watches, this runs up to once a second."""
        return ()

    # -- called on the control plane's loop, so also while user code blocks the user's loop

    async def handle_request(self, name: str, payload: Any) -> Any:
        """Handle one of the declared untyped requests. The caller's permission has been checked."""
        raise NotFound(f"part {self.declared.name} does not implement the request {name}")

    def on_message(self, sender: str, protocol: str, body: "msgspec.Raw | bytearray") -> None:
        """Handle a member's message in one of the declared protocols."""

    def on_lost(self, node: str, detail: str) -> None:
        """Note that a connection to a member has ended, or that the member is dead."""

    # -- called on the user's loop

    async def handle_http(self, route: str, request: Any) -> Any:
        """Handle an aiohttp request to a declared route. Return an aiohttp response, or a value to send as JSON."""
        raise NotFound(f"part {self.declared.name} does not implement the route {route}")

    def unfinished(self) -> int:
        """Return the number of jobs that `drain` waits for."""
        return 0

    # -- for subclasses, on either loop

    async def ask_all(self, request: "str | Request", payload: Any = None, **options: Any) -> "ClusterAnswers":
        """Send a system request to every member, with this node's key. `options` are those of `AskAll`."""
        from fdn.runtime.control.ask_all import AskAll

        kernel = self.kernel
        if not isinstance(request, str):
            payload, request = request.to_payload(), request.NAME
        return await AskAll(kernel.control, kernel.host, kernel.settings.calls, request, payload, **options).run()

    def requester_name(self, claimed: str, *, is_forwarded: bool = False) -> str:
        """In a request handler, return the requester's name for attribution, as `KEY NAME (CLAIMED NAME)`.

        `claimed` is returned unchanged without a key, and for a request that a member has attributed and forwarded.
        """
        from fdn.runtime.control.control_requests import requester_var

        # The requester is a public key (bytes), or else a string: its id without keys, or empty for this node itself.
        if isinstance(requester := requester_var.get(), str) or self.kernel.access is None:
            return claimed
        key = self.kernel.access.keyring.authorized.owner(requester)
        if is_forwarded and key is not None and key.role == "node":
            return claimed
        return f"{key.name if key else 'a revoked key'} ({claimed})".removesuffix(" ()")

    def publish_record(self, data: bytes) -> None:
        """Gossip `data` as this part's bytes in the node's record. Empty bytes withdraw them.

        Raises:
            Overloaded: `data` is longer than the declared `record_bytes_max` and `transient_bytes_max` together.
        """
        name, limit = self.declared.name, self.declared.record_bytes_max
        if len(data) > limit + self.declared.transient_bytes_max:
            raise Overloaded(
                f"part {name} gossips {len(data)} bytes; its record_bytes_max is {limit}",
                hint="gossip a digest, and fetch the data with a request",
            )
        self.kernel.host.post(self.kernel.control.publish_part, name, bytes(data))

    def records(self, view: "View") -> dict[str, bytes]:
        """Return the bytes that this part gossips on each living member, by node id."""
        name = self.declared.name
        return {node: parts[name] for node, parts in view.parts.items() if name in parts}
