"""Promises of the tasks' pure core, each in one scripted situation without a clock or a network."""

import datetime

import msgspec
import pytest

import fdn
from fdn.errors import to_wire
from fdn.services.tasks.decisions.shared_limits import SharedLimits
from fdn.services.tasks.decisions.task_assignment import STEP_MAX
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.face.definition import define_task
from fdn.services.tasks.face.submission import new_task
from fdn.services.tasks.messages import PullTasks, RequestCredits, RunReport
from fdn.services.tasks.records import ShareRow
from fdn.services.tasks.requests import NewSchedule
from tests.unit.fdn.services.tasks.test_combinations import NOW, Leader, Table


def granted(leader, after_s=0.0, *, running=None, slots=9):
    """Pull, and return the ids of the granted tasks. The node lists all its grants, unless `running` is given."""
    leader.number += 1
    queue, running = leader.queue, [*leader.queue.store.held] if running is None else running
    pull = PullTasks("work", "n1", 1, NOW, leader.definition.policy(), leader.number, slots, running, [])
    queue.pull("n1", pull, NOW + after_s)
    for _ in range(10):  # each step does a bounded share of the work
        queue.step(NOW + after_s)
    return [it.id for it in queue.pullers["n1"].reply.grants]


def with_running_task(**options):
    leader = Leader(**options)
    leader.pull()
    leader.submit("first", "ann")
    assert granted(leader) == ["first"]
    return leader


def test_a_cancelled_task_counts_for_the_limit_until_its_run_has_ended():
    leader = with_running_task(concurrency=1)
    leader.queue.cancel("first", NOW)
    leader.submit("second", "bob")
    assert granted(leader) == []
    assert granted(leader, running=[]) == ["second"]


def test_the_end_of_a_task_releases_the_next_task_of_its_key():
    leader = with_running_task(per="key", concurrency=1)
    leader.submit("second", "ann")
    assert granted(leader) == []
    (token,) = leader.queue.store.held
    leader.queue.report("n1", RunReport(token, "succeeded"), NOW)
    assert granted(leader) == ["second"]


def test_a_new_leader_knows_which_keys_are_running():
    options = {"per": "key", "concurrency": 1}
    heir = Leader(table=with_running_task(**options).commit(), **options)
    heir.submit("second", "ann")
    heir.submit("third", "bob")
    assert granted(heir) == ["third"]


def test_a_new_leader_keeps_the_pause_of_a_rate():
    heir = Leader(table=with_running_task(rate="1/m").commit(), rate="1/m")
    heir.submit("second", "bob")
    assert (granted(heir, 1), granted(heir, 61)) == ([], ["second"])


def test_a_pull_that_arrives_late_takes_no_task_from_its_node():
    leader = Leader()
    leader.pull()
    late = leader.queue.pullers["n1"].pull
    leader.submit("first", "ann")
    assert granted(leader) == ["first"]
    leader.queue.pull("n1", late, NOW)
    assert leader.queue.store.get("first").state == "running"


def test_a_grant_whose_reply_was_lost_is_granted_again_and_is_no_crash():
    leader = with_running_task()
    assert granted(leader, running=[]) == ["first"]
    assert leader.queue.store.get("first").crashes == 0


def test_the_tasks_of_one_batch_expire_together():
    leader = Leader(expires=60)
    leader.pull()
    leader.queue.admission.add([new_task("work", None, (it,), {}, lambda: NOW, id=it) for it in "abc"], NOW, None)
    assert {leader.queue.store.get(it).expires_at for it in "abc"} == {NOW + 60}


def test_a_merged_submission_keeps_its_later_expiry():
    leader = Leader(unique="key")
    leader.pull()
    assert [leader.submit(it, "ann", expires=seconds) for it, seconds in (("a", 5), ("b", 60))] == ["a", "a"]
    assert granted(leader, 30) == ["a"]


def test_a_debounced_task_refuses_its_id_with_other_arguments():
    leader = Leader(unique="key", debounce=5)
    leader.pull()
    leader.submit("first", "ann", 1)
    with pytest.raises(fdn.Conflict, match="with other arguments"):
        leader.submit("first", "ann", 2)


@pytest.mark.parametrize("start", ["after", "at"])
def test_tasks_with_one_start_run_in_the_order_of_their_submission(start):
    leader = Leader()
    when = {"after": 5, "at": datetime.datetime.fromtimestamp(NOW + 5, datetime.UTC)}[start]
    for task_id in "cba":
        leader.submit(task_id, task_id, **{start: when})
    assert granted(leader, 6) == ["c", "b", "a"]


def test_a_key_follows_a_faster_key_rate_at_once():
    leader = with_running_task(per="key", key_rate="1/h")
    leader.submit("second", "ann")
    leader.definition = Leader(per="key", key_rate="1/s").definition
    assert (granted(leader), granted(leader, 2)) == ([], ["second"])


def test_no_task_starts_before_all_have_their_places_under_new_options():
    """`ordered` ignores priorities. Without it, the last of more tasks than one step sorts goes first."""
    old = Leader(per="key", ordered=True)
    old.pull()
    for number in range(STEP_MAX + 9):
        old.submit(str(number), "ann", number)
    old.submit("urgent", "ann", priority=1)
    assert granted(Leader(table=old.commit()), slots=1) == ["urgent"]


def test_a_replaced_schedule_does_not_overlap_its_retried_task():
    leader = Leader()
    queue, schedule = leader.queue, NewSchedule("ann", every_s=60)
    queue.scheduler.put(schedule, NOW)
    queue.step(NOW + 61)
    task_id = queue.scheduler.get("ann").last_id
    assert queue.cancel(task_id, NOW + 61)
    queue.scheduler.put(schedule, NOW + 62)
    assert queue.retry(task_id, NOW + 63)
    assert granted(leader, 63) == [task_id]
    assert granted(leader, 200) == []


class Pool:
    """One shared limit. No name returns a credit."""

    def __init__(self):
        self.limits = SharedLimits(PendingRows(Table()), lambda node, name: True)
        self.credits = {}

    def request(self, name, after_s, wanted, *, started_at=0.0, running=0, **options):
        """Report for a name that has used its credits. `started_at` is the start of the node that declares it."""
        used = self.credits.get(name, 0)
        request = RequestCredits(
            name="pool",
            sharer=name,
            sequence=round(after_s),
            share=ShareRow("pool", 1, used, used),
            running=running,
            wanted=wanted,
            policy=define_task(lambda: None, name=name, shared="pool", **options).policy(),
            policy_at=started_at,
        )
        self.limits.on_request(request, NOW + after_s)

    def issued(self, after_s):
        """Return the number of all credits so far."""
        self.limits.step(NOW + after_s)
        self.credits |= {it.name: it.granted for it in self.limits.outbox}
        return sum(self.credits.values())


def test_a_shared_limit_counts_the_running_tasks():
    pool = Pool()
    pool.request("a", 0, 0, running=2, concurrency=3)
    pool.request("b", 0, 9, concurrency=3)
    assert pool.issued(0) == 1


def test_a_shared_limit_follows_the_options_of_all_names_of_one_node():
    pool = Pool()
    pool.request("a", 0, 9, concurrency=5)
    pool.request("b", 0, 0, rate="1/m")
    assert pool.issued(0) == 1


def test_a_rate_that_a_name_brings_counts_from_the_last_start():
    pool = Pool()
    pool.request("a", 0, 1, concurrency=5)
    assert pool.issued(0) == 1
    pool.request("b", 10, 1, rate="1/m")
    assert (pool.issued(10), pool.issued(61)) == (1, 2)


def test_a_shared_limit_follows_a_faster_rate_from_its_last_start():
    pool = Pool()
    pool.request("a", 0, 9, rate="1/h")
    assert pool.issued(0) == 1
    pool.request("a", 10, 9, started_at=1, rate="1/s")
    assert pool.issued(10) > 1


def test_a_restarted_worker_lifts_no_shared_rate_before_all_its_names_have_reported():
    pool = Pool()
    pool.request("a", 0, 0, concurrency=5)
    pool.request("b", 0, 9, rate="1/m")
    assert pool.issued(0) == 1
    pool.request("a", 10, 9, started_at=1, concurrency=5)
    assert pool.issued(10) == 1


@pytest.mark.parametrize("is_parked_first", [False, True])
def test_a_debounced_submission_replaces_a_task_whose_arguments_do_not_fit(is_parked_first):
    leader = with_running_task(unique=True, debounce=0)
    [token] = leader.queue.store.held
    leader.queue.store.held[token].is_checked = True
    error = msgspec.msgpack.encode(to_wire(fdn.BadRequest("the arguments do not fit")))
    events = [
        lambda: leader.submit("second", "ann"),
        lambda: leader.queue.report("n1", RunReport(token, "failed", error, is_misfit=True), NOW),
    ]
    for event in reversed(events) if is_parked_first else events:
        event()
    assert granted(leader, 1) == ["second"]
    assert leader.queue.store.get("first").state == "cancelled"
    assert not leader.queue.store.workflows.is_parked("first")
