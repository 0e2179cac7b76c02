from fdn.consensus.claims import Claim, ClaimKind, Item
from fdn.consensus.claims.wait_queue import ClaimQueue


def line(kind: ClaimKind, *waiting: Claim, size: int = 0) -> ClaimQueue:
    made = ClaimQueue(kind, "x", size)
    for claim in waiting:
        made.enqueue(claim)
    return made


def admitted(made: ClaimQueue, index: int = 100) -> list[int]:
    return [claim.number for claim in made.admit(index)]


def test_a_lock_lets_in_one():
    lock = line(ClaimKind.LOCK, Claim(1, 9), Claim(2, 9))
    assert admitted(lock) == [1]
    assert admitted(lock) == []
    lock.remove(lock.holders[0])
    assert admitted(lock) == [2]


def test_shared_claims_hold_together_with_one_token():
    lock = line(
        ClaimKind.LOCK, Claim(1, 9, shared=True), Claim(2, 9, shared=True), Claim(3, 9), Claim(4, 9, shared=True)
    )
    assert admitted(lock) == [1, 2]
    assert [holder.token for holder in lock.holders] == [1, 1]
    lock.remove(lock.holders[0])
    assert admitted(lock) == []
    lock.remove(lock.holders[0])
    assert admitted(lock) == [3]
    lock.remove(lock.holders[0])
    assert admitted(lock) == [4]


def test_an_overtaken_claim_still_gets_a_larger_token():
    lock = line(ClaimKind.LOCK, Claim(1, 9))
    lock.admit(1)
    lock.enqueue(Claim(2, 9, shared=True))
    lock.enqueue(Claim(3, 9, first=True))
    lock.remove(lock.holders[0])
    assert [claim.token for claim in lock.admit(4)] == [3]
    lock.remove(lock.holders[0])
    assert [(claim.number, claim.token) for claim in lock.admit(5)] == [(2, 5)]


def test_a_large_claim_on_a_semaphore_is_not_passed_by_small_ones():
    semaphore = line(ClaimKind.SEMAPHORE, Claim(1, 9, permits=2), Claim(2, 9, permits=2), Claim(3, 9), size=3)
    assert admitted(semaphore) == [1]
    semaphore.remove(semaphore.holders[0])
    assert admitted(semaphore) == [2, 3]


def test_a_barrier_lets_in_all_at_once_and_the_next_ones_when_these_have_left():
    barrier = line(ClaimKind.BARRIER, Claim(1, 9), size=2)
    assert admitted(barrier) == []
    for number in (2, 3, 4):
        barrier.enqueue(Claim(number, 9))
    assert admitted(barrier, 50) == [1, 2]
    assert {holder.token for holder in barrier.holders} == {50}
    barrier.remove(barrier.holders[0])
    assert admitted(barrier) == []
    barrier.remove(barrier.holders[0])
    assert admitted(barrier) == [3, 4]


def test_an_item_that_comes_back_is_the_next_one_again():
    queue = line(ClaimKind.QUEUE, Claim(5, 9), Claim(6, 9))
    queue.items += [Item(1, b"a"), Item(2, b"b"), Item(3, b"c")]
    first, second = queue.admit(7)
    assert (first.item, second.item) == (Item(1, b"a", 1), Item(2, b"b", 1))
    queue.remove(second)
    queue.remove(first, done=True)
    queue.enqueue(Claim(8, 9))
    assert [claim.item for claim in queue.admit(8)] == [Item(2, b"b", 2)]
