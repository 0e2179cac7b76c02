"""Lets one coroutine drive both the asyncio form and the blocking form of a client or node."""

from typing import Any

__all__ = ("resolved",)


async def resolved(result: Any) -> Any:
    """Await `result` if it is awaitable, and else return it. Shared code so accepts both clients' methods."""
    return await result if hasattr(result, "__await__") else result
