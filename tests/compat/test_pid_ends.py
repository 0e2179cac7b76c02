"""The end of a pid withdraws its services from the routes, and its crash releases its locks."""

import sys
import threading

import pytest

from fdn.foundation import OK, Coordination, Discovery, Ok, current_pid, receive, spawn

pytestmark = pytest.mark.usefixtures("services")
WAIT_MS = 60_000


def ended(function):
    pid = spawn(function)
    pid.join(WAIT_MS)
    return pid


def wait_until_unready(node, service):
    next(change for change in node.registry.watch(service) if not change.instance.ready)


def test_the_service_of_an_ended_pid_takes_no_messages(node):
    pid = spawn(receive)
    Discovery.register_mesh_service("inbox", pid).unwrap()
    pid.exit()
    wait_until_unready(node, "inbox")
    assert Discovery.get_service_health("inbox") == Ok({"n1": "unhealthy"})
    node.withdraw("inbox")
    assert Discovery.register_mesh_service("inbox", current_pid()) == OK
    assert Discovery.get_service_health("inbox") == Ok({"n1": "healthy"})


def test_the_service_of_a_plain_thread_ends_with_it(node):
    thread = threading.Thread(target=lambda: Discovery.register_mesh_service("inbox", current_pid()))
    thread.start()
    thread.join(60)
    wait_until_unready(node, "inbox")


def test_a_new_pid_takes_the_name_of_an_ended_pid_only(node):
    pid = spawn(receive)
    Discovery.register_mesh_service("inbox", pid).unwrap()
    assert not Discovery.register_mesh_service("inbox", current_pid())
    pid.exit()
    assert Discovery.register_mesh_service("inbox", current_pid()) == OK
    node.cast("inbox", "hello")
    assert receive(WAIT_MS) == "hello"


def test_an_ended_pid_leaves_a_later_service_of_its_name_alone(node):
    pid = spawn(receive)
    Discovery.register_mesh_service("inbox", pid).unwrap()
    node.withdraw("inbox")
    node.serve("inbox", lambda: 1)
    pid.exit()
    assert not Discovery.register_mesh_service("inbox", current_pid())
    assert node.call("inbox") == 1


@pytest.mark.parametrize("end", [lambda: 1 / 0, lambda: current_pid().exit() or receive()], ids=["crash", "exit"])
def test_the_lock_of_a_crashed_pid_is_released(node, end):
    outcomes = []
    ended(lambda: (outcomes.append(Coordination.acquire_lock("crashed", timeout=WAIT_MS)[0]), end()))
    assert outcomes == ["acquired"]
    assert node.lock("crashed").try_acquire().release()


@pytest.mark.parametrize("end", [lambda: None, sys.exit], ids=["return", "sys.exit"])
def test_a_pid_that_returns_can_pass_its_lock_on(end):
    parent = current_pid()
    ended(lambda: (parent.send(Coordination.acquire_lock("passed", timeout=WAIT_MS)[1]), end()))
    assert Coordination.release_lock(receive(WAIT_MS)) == OK


@pytest.mark.parametrize("end", [lambda: 1 / 0, lambda: current_pid().exit() or receive()], ids=["crash", "exit"])
def test_a_lock_that_was_passed_on_outlasts_the_crash_of_its_pid(node, end):
    parent = current_pid()
    ended(lambda: (parent.send(Coordination.acquire_lock("passed", timeout=WAIT_MS)[1]), end()))
    assert node.lock("passed").try_acquire() is None
    assert Coordination.release_lock(receive(WAIT_MS)) == OK


def test_the_traceback_of_a_crash_keeps_no_lock(node):
    def crash():
        _, reference = Coordination.acquire_lock("local", timeout=WAIT_MS)
        raise OSError(repr(reference))

    ended(crash)
    assert node.lock("local").try_acquire().release()
