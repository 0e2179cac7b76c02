"""Scatter-gather for one query to the cluster's code index.

Each version of a module is assigned to one of the members that have its source, by rendezvous hashing of its digest.
The modules of one member are its *share*. The index is only a cache: when a member fails, the next member in the hash
order parses the module.
"""

import asyncio
import collections
import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeVar

from fdn.errors import Error
from fdn.runtime.parts.part import Part
from fdn.services.code.outline import ModuleOutline
from fdn.services.code.requests import CodeAnswer, IndexShare, ReadModules, SearchShare
from fdn.system_requests.typed import Request

__all__ = ("CodeScatterGather", "ModuleKey")

ModuleKey = tuple[str, str]  # name and digest
_A = TypeVar("_A")
_SHARERS_MAX: Final = 16  # members that divide the modules of one build


class CodeScatterGather:
    """Sends one query's requests to the members, continues without failed members, and records the gaps.

    Attributes:
        members_by_module: The members that have each version of a module, after `list_modules`.
        inexact: The versions that a member read only after the file had changed.
        shares: The size of each member's share, after `search`.
    """

    def __init__(self, part: Part, wait_s: float, search_s: float) -> None:
        self._part, self._wait_s, self._search_s = part, wait_s, search_s
        self._missing: dict[str, str] = {}
        self._warnings: set[str] = set()
        self.members_by_module: dict[ModuleKey, tuple[str, ...]] = {}
        self.inexact: set[ModuleKey] = set()
        self.shares: list[IndexShare] = []

    def reply(self, rows: Iterable[_A]) -> CodeAnswer[_A]:
        """Return the reply with `rows`, the missing members and the warnings."""
        return CodeAnswer(list(rows), dict(sorted(self._missing.items())), sorted(self._warnings))

    async def send_request(self, request: Request[_A], member: str = "", timeout_s: float = 0.0) -> dict[str, _A]:
        """Send a request to one member, or to all living members that have not failed yet.

        Return the replies by name.
        """

        def is_eligible(each: Any) -> bool:
            return each.status in ("alive", "suspect") and each.name not in self._missing

        members = [member] if member else is_eligible
        result = await self._part.ask_all(request, members=members, timeout_s=timeout_s or self._wait_s)
        self._missing |= {name: f"{why.reason}: {why.detail}" for name, why in result.missing.items()}
        replies = {}
        for name, reply in result.answers.items():
            try:
                replies[name] = request.read_reply(reply)
            except Error as error:
                self._missing[name] = f"failed: {error.message}"
        return replies

    async def request_from_any(self, members: Iterable[str], request: Request[_A]) -> _A | None:
        """Try the members in order, and return the first reply, or None."""
        for member in members:
            if member not in self._missing and (replies := await self.send_request(request, member)):
                return replies[member]
        return None

    async def list_modules(self, name: str = "", *, indexed: bool = True) -> None:
        """Fill `members_by_module`.

        Members first send a digest of their list, and only one member for each digest sends the list.
        """
        builds: dict[str, list[str]] = collections.defaultdict(list)
        for member, reply in (await self.send_request(ReadModules(name, indexed, build_only=True))).items():
            builds[reply.build].append(member)
            self._warnings.update(reply.warnings)
        lists = await asyncio.gather(*(self.request_from_any(it, ReadModules(name, indexed)) for it in builds.values()))
        groups: dict[ModuleKey, tuple[str, ...]] = collections.defaultdict(tuple)
        for build, found in zip(builds, lists, strict=True):
            for module, digest, is_exact in found.modules if found else ():
                groups[module, digest] += (build,)
                self.inexact.update([] if is_exact else [(module, digest)])
        members = {group: tuple(sorted(it for build in group for it in builds[build])) for group in {*groups.values()}}
        self.members_by_module = {key: members[group] for key, group in sorted(groups.items())}

    async def search(
        self, make: Callable[[list[ModuleKey]], SearchShare]
    ) -> list[tuple[ModuleOutline, tuple[str, ...]]]:
        """Let each member search its share. The share of a failed member is reassigned, and searched again."""
        found: list[ModuleOutline] = []
        waiting = list(self.members_by_module)
        while shares := _assign_shares({key: self.members_by_module[key] for key in waiting}, self._missing):
            requests = (self.send_request(make(keys), member, self._search_s) for member, keys in shares.items())
            replies = {member: it for each in await asyncio.gather(*requests) for member, it in each.items()}
            waiting = [key for member, keys in shares.items() if member not in replies for key in keys]
            for outlines, share, warnings in replies.values():
                found += outlines
                self.shares.append(share)
                self._warnings.update(warnings)
        return [
            (it, self.members_by_module[it.name, it.digest])
            for it in found
            if (it.name, it.digest) in self.members_by_module
        ]


def _assign_shares(
    holders: Mapping[ModuleKey, tuple[str, ...]], failed: Mapping[str, str]
) -> dict[str, list[ModuleKey]]:
    """Assign each module version to one of its members that has not failed, by rendezvous hashing."""
    candidates = {members: [it for it in members if it not in failed][:_SHARERS_MAX] for members in {*holders.values()}}
    shares: dict[str, list[ModuleKey]] = collections.defaultdict(list)
    for key, members in holders.items():
        if ranks := [(hashlib.blake2s(f"{key[1]} {it}".encode()).digest(), it) for it in candidates[members]]:
            shares[max(ranks)[1]].append(key)
    return shares
