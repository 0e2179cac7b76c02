"""The messages between the front and the engines."""

from dataclasses import dataclass


@dataclass
class Question:
    text: str
    tokens_max: int
    begun: list[int]  # the ids of the tokens that the reader has already


@dataclass
class Token:
    id: int
    text: str
    engine: str
