"""`Reply`: a call's result with the instance that has served it. A client imports this module, so it stays light."""

from typing import Any, Generic, TypeVar

__all__ = ("Reply", "value_type_of")

T_co = TypeVar("T_co", covariant=True, default=Any)


class Reply(Generic[T_co]):
    """The result of a call with `returns=fdn.Reply[T]`.

    ```python
    reply = await node.call("engine.start", job, returns=fdn.Reply[int])
    await node.call(f"engine.abort@{reply.instance}", reply.value)
    ```

    Attributes:
        value: The handler's result.
        instance: The text that follows `@` to address the instance: a node's name, or a serving client's id.
    """

    __slots__ = ("instance", "value")
    __match_args__ = ("value", "instance")

    def __init__(self, value: T_co, instance: str) -> None:
        self.value = value
        self.instance = instance

    def __repr__(self) -> str:
        return f"Reply({self.value!r}, {self.instance!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Reply) and (self.value, self.instance) == (other.value, other.instance)

    def __hash__(self) -> int:
        return hash((self.value, self.instance))


def value_type_of(reply_type: Any) -> Any:
    """Return `T` of `Reply[T]`. Return None, which stands for plain values, for a bare `Reply` and for `Any`."""
    value_type = getattr(reply_type, "__args__", (Any,))[0]
    return None if value_type is Any else value_type
