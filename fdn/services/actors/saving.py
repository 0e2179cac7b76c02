"""Sends the commits of a node's actors to their partitions' leaders, several in one request.

Most of a commit's cost is the partition's write, whatever its size. So a busy node gathers commits while its earlier
ones are under way. A node with few commits under way sends each at once.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import msgspec

from fdn.background import TaskSet
from fdn.errors import Error
from fdn.services.actors.messages import CommitActors, pack
from fdn.services.partitions.tenant import partition_of

__all__ = ("CommitBatcher",)

_BUSY_COMMITS: Final = 8
_WAIT_S_MAX: Final = 0.1  # for earlier commits, which then hold up no others: their partition may have no leader
_COMMIT_BYTES_MAX: Final = 16 * 1024  # a larger commit travels alone
_COMMITS_MAX: Final = 64  # in one request
_decode_answers = msgspec.msgpack.Decoder(list[bool | None]).decode
_Waiting = tuple[str, bytes, "asyncio.Future[bool | None]"]


class CommitBatcher:
    """The commits of one class that are under way, and those that wait for them.

    Args:
        ask: Asks the leader of an actor's partition once.
        ask_until_decided: Repeats `ask` until the leader has decided.
        is_upgraded: Returns whether every leader reads `CommitActors`.

    Attributes:
        busy_from: The number of commits under way from which further commits wait.
    """

    def __init__(
        self,
        ask: Callable[[str, bytes], Awaitable[bytes]],
        ask_until_decided: Callable[[str, bytes], Awaitable[bytes]],
        is_upgraded: Callable[[], bool],
    ) -> None:
        self._ask = ask
        self._ask_until_decided = ask_until_decided
        self._is_upgraded = is_upgraded
        self._loop = asyncio.get_running_loop()
        self.busy_from = _BUSY_COMMITS
        self._under_way: set[str] = set()  # the actors whose commits others wait for
        self._waiting: dict[int, list[_Waiting]] = {}  # by partition
        self._timer: asyncio.TimerHandle | None = None
        self._requests = TaskSet("fdn-actor-commits")

    async def commit(self, actor: str, request: bytes) -> bool:
        """Store an encoded `CommitActor`. Returns False if the actor has another holder."""
        if len(self._under_way) >= self.busy_from and len(request) <= _COMMIT_BYTES_MAX and self._is_upgraded():
            answer: asyncio.Future[bool | None] = self._loop.create_future()
            self._waiting.setdefault(partition_of(actor), []).append((actor, request, answer))
            self._timer = self._timer or self._loop.call_later(_WAIT_S_MAX, self._on_overdue)
            if (is_stored := await answer) is not None:
                return is_stored
        self._under_way.add(actor)
        try:
            return await self._ask_until_decided(actor, request) == b"\xc3"
        finally:
            self._on_ended((actor,))

    def close(self) -> None:
        """End the requests. The activations must be cancelled too."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
        for request in list(self._requests):
            request.cancel()

    def _on_ended(self, actors: Iterable[str]) -> None:
        self._under_way.difference_update(actors)
        if self._waiting and len(self._under_way) < self.busy_from:
            self._flush()

    def _on_overdue(self) -> None:
        self._under_way.clear()
        self._flush()

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        by_partition, self._waiting, self._timer = self._waiting, {}, None
        for waiting in by_partition.values():
            self._under_way.update(actor for actor, _, _ in waiting)
            for start in range(0, len(waiting), _COMMITS_MAX):
                send = self._send(waiting[start : start + _COMMITS_MAX])
                self._requests.spawn(send)

    async def _send(self, batch: list[_Waiting]) -> None:
        """Ask once. Each commit that this leaves undecided goes on alone, and meets its error there."""
        answers: list[Any] = [None] * len(batch)
        try:
            request = pack(CommitActors([msgspec.Raw(commit) for _, commit, _ in batch]))
            answers = _decode_answers(await self._ask(batch[0][0], request))
        except Error:
            pass
        finally:
            for (_, _, future), answer in zip(batch, answers, strict=True):
                if not future.done():
                    future.set_result(answer)
            self._on_ended(actor for actor, _, _ in batch)
