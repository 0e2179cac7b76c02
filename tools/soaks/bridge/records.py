"""The sockets of the soak's programs, and the judgement of their records. Pure."""

import collections
import itertools
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

__all__ = ("ROWS", "Exchange", "hung", "two_holders", "wrong_answers")

_STATE: Final = (
    "fdn.kv.put soak/$ $|fdn.kv.get soak/$|fdn.quorum.put soak n1,n2,n3 $ $|fdn.quorum.get soak n1,n2,n3 $"
    "|fdn.task.submit job $|fdn.stream.publish stored.asked $"
)
_LOCK: Final = "fdn.lock.acquire soak|fdn.lock.put soak @ soak/holder $|fdn.lock.check soak @|fdn.lock.release soak @"
# By row: the program's socket type, the bridge's options, and the script that program.c describes.
ROWS: Final = {
    "call": ("req", "call=echo", "$"),
    "named": ("dealer", "", "route $/1|echo $/2|route $/3"),
    "state": ("req", "", _STATE),
    "lock": ("req", "ttl=6s", _LOCK),
    "barrier": ("req", "ttl=6s", "fdn.barrier.wait soak 2"),
    "serve": ("rep", "serve=echo", ""),
    "route": ("router", "serve=route", ""),
    "work": ("rep", "work=job concurrency=8 retries=20", ""),
    "publish": ("pub", "", "news.soak $"),
    "store": ("pub", "durable=true concurrency=8", "stored.published $"),
    "subscribe": ("sub", "", ""),
    "cast": ("push", "cast=echo", "$"),
    "submit": ("push", "submit=job", "$"),
    "group": ("pull", "subscribe=news.> queue=soak", ""),
    "consume": ("rep", "subscribe=stored.> queue=LANGUAGE durable=true concurrency=8", ""),
}
# The rows whose messages each receiving row may get.
_SENDERS: Final = {
    "serve": ("call-", "named-", "cast-"),
    "route": ("named-",),
    "work": ("state-", "submit-"),
    "subscribe": ("news.soak publish-",),
    "group": ("publish-",),
    "consume": ("state-", "store-"),
}
_NEVER_RIGHT: Final = ("fdn.error bad_request ", "fdn.error denied ", "fdn.error remote ", "fdn.error error ")


class Exchange(NamedTuple):
    """One line of a program's output. The times are those of `time.monotonic_ns`."""

    language: str
    row: str
    tag: str
    begin: int
    end: int
    sent: str
    received: str

    @property
    def is_good(self) -> bool:
        """Whether a message or a result has arrived."""
        return bool(self.received) and not self.received.startswith("fdn.error ")

    @property
    def verb(self) -> str:
        """The first word of the request."""
        return self.sent.partition(" ")[0]


def hung(records: Sequence[Exchange], bridge_kills: Mapping[str, Sequence[tuple[int, int]]]) -> list[Exchange]:
    """Return the requests without a reply, except those that were open while their own bridge was being killed."""
    return [
        it
        for it in records
        if ROWS[it.row][0] in ("req", "dealer")
        and not it.received
        and not any(it.begin <= end and begin <= it.end for begin, end in bridge_kills.get(it.language, ()))
    ]


def two_holders(records: Sequence[Exchange]) -> int:
    """Count the holders that began before the holder of the previous token had ended, or that share a token.

    A program holds the lock from the reply to `acquire` until it sends its last request that succeeds.
    """
    rounds = collections.defaultdict(list)
    for it in records:
        if it.row == "lock" and it.is_good:
            rounds[it.tag].append(it)
    holds = sorted((int(it[0].received.split()[1]), it[0].end, it[-1].begin) for it in rounds.values())
    return sum(token == later or begin < end for (token, _, end), (later, begin, _) in itertools.pairwise(holds))


def wrong_answers(records: Sequence[Exchange]) -> list[Exchange]:
    """Return the wrong replies, the foreign messages, and the repetitions of what arrives at most once."""
    written = {(it.verb, it.tag) for it in records if it.is_good}
    arrivals = collections.Counter[tuple[str, str, str]]()

    def is_right(it: Exchange) -> bool:
        if not it.is_good:
            is_missed = it.verb.endswith(".get") and (it.verb.replace(".get", ".put"), it.tag) in written
            return not it.received.startswith(_NEVER_RIGHT) and not (is_missed and " not_found " in it.received)
        if it.row in ("call", "named"):
            return it.received == it.sent.split()[-1] + "!"
        if it.verb.endswith(".get"):
            return it.received.split()[-1] == it.tag
        # Each SUB gets each event, and each program passes each round of the barrier.
        key = it.row, it.language if it.row in ("subscribe", "barrier") else "", it.received
        arrivals[key] += it.row in ("serve", "route", "subscribe", "group", "barrier")
        return arrivals[key] <= 1 and it.received.startswith(_SENDERS.get(it.row, "ok"))

    return [it for it in records if not is_right(it)]
