import random
from collections import Counter

import msgspec
import pytest

from fdn.consensus.claims import (
    AddClaim,
    Claim,
    ClaimKind,
    ClaimOperation,
    ClaimRefused,
    PushItem,
    RemoveClaim,
    ResizeSemaphore,
    SetClaimValue,
)
from fdn.consensus.claims.table import ClaimTable
from fdn.consensus.claims.wait_queue import ClaimQueue


class Log:
    """Carries out operations under rising indexes, as a machine does."""

    def __init__(self, **limits: int) -> None:
        self.index = 0
        self.told: list[tuple[str, list[int]]] = []
        bounds = {"bytes_max": 1 << 20, "value_bytes_max": 1000, "name_bytes_max": 100} | limits
        self.lines = ClaimTable(
            **bounds, on_queue_changed=lambda line, settled: self.told.append((line.name, list(settled)))
        )

    def do(self, operation: ClaimOperation, session: int = 1) -> Claim | int | None:
        self.index += 1
        return self.lines.apply(operation, self.index, session)

    def enter(self, kind: ClaimKind, session: int = 1, **more: object) -> Claim:
        claim = self.do(AddClaim(kind, "x", **more), session)  # type: ignore[arg-type]
        assert isinstance(claim, Claim)
        return claim

    def end(self, *sessions: int, heir: int = 0) -> None:
        self.index += 1
        self.lines.end_sessions(dict.fromkeys(sessions, heir), self.index)

    def token(self, claim: Claim, kind: ClaimKind) -> int | None:
        """What it holds; 0 while it waits, None if it has gone."""
        line = self.lines.get(kind, "x")
        found = line.find(claim.number) if line else None
        return found.token if found else None


@pytest.fixture
def log() -> Log:
    return Log()


def test_locks_go_round_in_the_order_of_requests(log: Log):
    claims = [log.enter(ClaimKind.LOCK, session) for session in (1, 2, 3)]
    assert [claim.token for claim in claims] == [1, 0, 0]
    log.told.clear()
    log.do(RemoveClaim(ClaimKind.LOCK, "x", 1))
    assert log.told == [("x", [1, 2])], "only the next in line is woken"
    assert log.lines.holds(ClaimKind.LOCK, "x", 2)
    assert not log.lines.holds(ClaimKind.LOCK, "x", 1)
    assert not log.lines.holds(ClaimKind.ELECTION, "x", 2)


def test_a_former_holder_cannot_release_the_claim_of_a_new_holder(log: Log):
    old = log.enter(ClaimKind.LOCK, 1)
    new = log.enter(ClaimKind.LOCK, 2)
    log.end(1)
    assert log.do(RemoveClaim(ClaimKind.LOCK, "x", old.number)) is None
    assert log.token(new, ClaimKind.LOCK) == new.number


def test_no_lock_is_granted_to_a_session_that_has_ended(log: Log):
    log.enter(ClaimKind.LOCK, 1)
    dead = log.enter(ClaimKind.LOCK, 2)
    alive = log.enter(ClaimKind.LOCK, 3)
    log.end(1, 2)
    assert log.token(dead, ClaimKind.LOCK) is None
    assert log.token(alive, ClaimKind.LOCK) == alive.number


def test_a_wait_that_is_given_up_leaves_nothing_behind(log: Log):
    held = log.enter(ClaimKind.LOCK, 1)
    waits = log.enter(ClaimKind.LOCK, 2)
    assert log.do(AddClaim(ClaimKind.LOCK, "x", waits=False), 3) is None
    log.do(RemoveClaim(ClaimKind.LOCK, "x", waits.number))
    log.do(RemoveClaim(ClaimKind.LOCK, "x", held.number))
    assert (len(log.lines), log.lines.size) == (0, 0)


def test_a_lock_whose_holder_fell_silent_may_be_delayed(log: Log):
    old = log.enter(ClaimKind.LOCK, 1)
    new = log.enter(ClaimKind.LOCK, 2)
    log.end(1, heir=77)
    assert not log.lines.holds(ClaimKind.LOCK, "x", old.token), "the old token is worth nothing at once"
    assert log.token(new, ClaimKind.LOCK) == 0
    log.end(77)
    assert log.token(new, ClaimKind.LOCK) == new.number


def test_a_semaphore_is_resized_and_nobody_loses_what_he_holds(log: Log):
    holders = [log.enter(ClaimKind.SEMAPHORE, size=3) for _ in range(3)]
    assert log.do(ResizeSemaphore("x", 1)) == 1
    waits = log.enter(ClaimKind.SEMAPHORE, size=3)  # what was said with Resize counts
    for holder in holders:
        assert log.token(waits, ClaimKind.SEMAPHORE) == 0
        log.do(RemoveClaim(ClaimKind.SEMAPHORE, "x", holder.number))
    assert log.token(waits, ClaimKind.SEMAPHORE) == waits.number
    log.do(RemoveClaim(ClaimKind.SEMAPHORE, "x", waits.number))
    line = log.lines.get(ClaimKind.SEMAPHORE, "x")
    assert line is not None
    assert line.size == 1, "the size stays when nobody is there"
    log.do(ResizeSemaphore("x", 0))
    assert len(log.lines) == 0


def test_a_claim_that_would_wait_forever_is_refused(log: Log):
    log.enter(ClaimKind.SEMAPHORE, size=3, permits=3)
    log.enter(ClaimKind.SEMAPHORE, size=3, permits=2)
    for operation in (
        ResizeSemaphore("x", 1),
        ResizeSemaphore("x", -1),
        AddClaim(ClaimKind.SEMAPHORE, "x", size=3, permits=4),
        AddClaim(ClaimKind.SEMAPHORE, "x", size=4),
        AddClaim(ClaimKind.SEMAPHORE, "y", size=0),
        AddClaim(ClaimKind.BARRIER, "y"),
    ):
        with pytest.raises(ClaimRefused) as caught:
            log.do(operation)
        assert not caught.value.is_limit
    assert len(log.lines) == 1


def test_a_party_that_comes_again_is_counted_once(log: Log):
    log.enter(ClaimKind.BARRIER, 1, size=2, party="a")
    again = log.enter(ClaimKind.BARRIER, 2, size=2, party="a")
    assert again.token == 0
    other = log.enter(ClaimKind.BARRIER, 3, size=2, party="b")
    assert other.token == log.token(again, ClaimKind.BARRIER) == log.index
    back = log.enter(ClaimKind.BARRIER, 4, size=2, party="b")
    assert back.token == other.token, "who comes back while they are inside is inside"
    log.end(2, 3)
    assert log.token(back, ClaimKind.BARRIER) == back.token
    log.end(4)
    assert len(log.lines) == 0


def test_an_item_whose_holder_fell_silent_is_handed_out_again(log: Log):
    assert log.do(PushItem("x", b"one")) == 1
    log.do(PushItem("x", b"two"))
    first, second = log.enter(ClaimKind.QUEUE, 1), log.enter(ClaimKind.QUEUE, 2)
    assert [it.item and it.item.value for it in (first, second)] == [b"one", b"two"]
    third = log.enter(ClaimKind.QUEUE, 3)
    log.end(1)
    line = log.lines.get(ClaimKind.QUEUE, "x")
    assert line is not None
    found = line.find(third.number)
    assert found is not None
    assert found.item is not None
    assert (found.item.value, found.item.attempt) == (b"one", 2)
    log.do(RemoveClaim(ClaimKind.QUEUE, "x", second.number))
    log.do(RemoveClaim(ClaimKind.QUEUE, "x", third.number))
    assert (len(log.lines), log.lines.size) == (0, 0)


def test_a_leader_proclaims(log: Log):
    leader = log.enter(ClaimKind.ELECTION, value=b"here")
    told = log.do(SetClaimValue(ClaimKind.ELECTION, "x", leader.number, b"there"))
    assert isinstance(told, Claim)
    assert (told.value, told.token) == (b"there", leader.token)
    assert log.do(SetClaimValue(ClaimKind.ELECTION, "x", 99, b"")) is None


def test_limits():
    log = Log(bytes_max=250, value_bytes_max=100)
    for operation in (
        PushItem("", b""),
        PushItem("x" * 101, b""),
        PushItem("x", bytes(101)),
        AddClaim(ClaimKind.LOCK, "x", value=bytes(101)),
    ):
        with pytest.raises(ClaimRefused) as caught:
            log.do(operation)
        assert caught.value.is_limit
    log.do(PushItem("x", bytes(100)))
    with pytest.raises(ClaimRefused, match="exceed 250"):
        log.do(PushItem("x", b""))


def check(lines: ClaimTable, alive: set[int]) -> None:
    for line in lines:
        assert not line.is_unused
        for claim in line.claims():
            assert claim.session in alive, "who has ended holds nothing and waits for nothing"
        assert all(holder.token for holder in line.holders)
        assert not any(claim.token for claim in line.waiting)
        held = line.holders
        match line.kind:
            case ClaimKind.LOCK | ClaimKind.ELECTION:
                assert len(held) <= 1 or all(claim.shared for claim in held)
                assert held or not line.waiting
            case ClaimKind.SEMAPHORE:
                free = line.size - sum(claim.permits for claim in held)
                assert not line.waiting or line.waiting[0].permits > free
            case ClaimKind.BARRIER:
                assert len({claim.token for claim in held}) <= 1
                assert held or len(line.waiting) < line.size
            case ClaimKind.QUEUE:
                assert not (line.waiting and line.items)


@pytest.mark.parametrize("seed", range(30))
def test_the_invariants_hold_under_any_operations(seed: int):
    chance = random.Random(seed)
    log = Log()
    alive = {1, 2, 3, 4}
    tokens: Counter[ClaimKind] = Counter()
    pushed, done = 0, 0
    for _ in range(300):
        kind = chance.choice(list(ClaimKind))
        line = log.lines.get(kind, "x")
        session = chance.choice(sorted(alive))
        match chance.randrange(10):
            case 0:
                gone = set(chance.sample(sorted(alive), chance.randrange(1, 3)))
                alive = alive - gone | {log.index + 1000, log.index + 1001}
                heir = chance.choice([0, log.index + 1000])
                log.end(*gone, heir=heir)
            case 1 if line is not None and line.claims():
                claim = chance.choice(line.claims())
                finished = chance.random() < 0.5
                done += finished and claim.item is not None
                log.do(RemoveClaim(kind, "x", claim.number, finished))
            case 2 if line is not None and line.holders:
                log.do(RemoveClaim(kind, "x", line.holders[0].number, done=False))
            case 3 | 4:
                log.do(PushItem("x", b"v"))
                pushed += 1
            case _:
                size = 3 if kind in (ClaimKind.BARRIER, ClaimKind.SEMAPHORE) else 0
                wanted = AddClaim(
                    kind,
                    "x",
                    size,
                    permits=chance.randrange(1, 4),
                    shared=kind is ClaimKind.LOCK and chance.random() < 0.5,
                    first=chance.random() < 0.2,
                    waits=chance.random() < 0.8,
                    party=chance.choice(["", "a", "b"]),
                )
                log.do(wanted, session)
        check(log.lines, alive)
        lock = log.lines.get(ClaimKind.LOCK, "x")
        if lock is not None and lock.holders:
            assert len({abs(holder.token) for holder in lock.holders}) == 1, "those who share have one token"
            assert abs(lock.holders[0].token) >= tokens[ClaimKind.LOCK], "tokens never go down"
            tokens[ClaimKind.LOCK] = abs(lock.holders[0].token)
    queue = log.lines.get(ClaimKind.QUEUE, "x")
    left = 0 if queue is None else len(queue.items) + len(queue.holders)
    assert left == pushed - done, "every item is there until somebody was done with it"
    copies = [msgspec.msgpack.decode(msgspec.msgpack.encode(line), type=ClaimQueue) for line in log.lines]
    other = Log().lines
    other.load(copies)
    assert (list(other), other.size) == (list(log.lines), log.lines.size)
    log.end(*alive)
    other.end_sessions(dict.fromkeys(alive, 0), log.index)
    assert (list(other), other.size) == (list(log.lines), log.lines.size)


def test_names_count_toward_the_byte_limit():
    log = Log(bytes_max=1000)
    for number in range(8):
        log.do(ResizeSemaphore(f"{number:050}", 1))
    with pytest.raises(ClaimRefused, match="exceed 1000"):
        log.do(ResizeSemaphore("one more" * 10, 1))
    for line in list(log.lines):
        log.do(ResizeSemaphore(line.name, 0))
    assert (len(log.lines), log.lines.size) == (0, 0)


def test_a_participant_that_does_not_wait_at_a_barrier_also_leaves_its_old_place(log: Log):
    log.enter(ClaimKind.BARRIER, size=2, party="a")
    assert log.do(AddClaim(ClaimKind.BARRIER, "x", 2, party="a", waits=False), 2) is None
    assert (len(log.lines), log.lines.size) == (0, 0)


def test_a_lost_claim_cannot_announce_a_value(log: Log):
    claim = log.enter(ClaimKind.LOCK, 1)
    log.end(1, heir=9)
    assert log.do(SetClaimValue(ClaimKind.LOCK, "x", claim.number, b"still here")) is None


def test_after_a_resize_is_undone_new_claims_set_the_size(log: Log):
    log.enter(ClaimKind.SEMAPHORE, size=2)
    log.do(ResizeSemaphore("x", 5))
    log.enter(ClaimKind.SEMAPHORE, size=2)
    log.enter(ClaimKind.SEMAPHORE, size=2)
    assert log.do(ResizeSemaphore("x", 0)) == 2
    assert log.enter(ClaimKind.SEMAPHORE, size=2).token == 0
    log.do(ResizeSemaphore("x", 5))
    log.do(RemoveClaim(ClaimKind.SEMAPHORE, "x", 1))
    log.enter(ClaimKind.SEMAPHORE, size=2, permits=5)
    with pytest.raises(ClaimRefused, match="needs 5 permits"):
        log.do(ResizeSemaphore("x", 0))


def test_a_retried_request_gets_its_original_claim(log: Log):
    made = [log.enter(ClaimKind.LOCK, 1, asked_ms=when) for when in (7, 8)]
    assert [log.enter(ClaimKind.LOCK, 1, asked_ms=when, again=True) for when in (7, 8)] == made
    assert log.enter(ClaimKind.LOCK, 2, asked_ms=8, again=True).number == 5, "another's is not his"
