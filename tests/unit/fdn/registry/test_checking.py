import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from fdn.errors import NotFound, Unreachable
from fdn.registry import health_checker
from fdn.registry.check import Check
from fdn.registry.health_checker import HealthChecker, ServiceCheckStatus
from fdn.registry.instance import Health
from fdn.testing import virtual

P, W, C = Health.PASSING, Health.WARNING, Health.CRITICAL


class Looked:
    """A `HealthChecker`, what it has told, and what calls are answered with."""

    def __init__(self) -> None:
        self.told: list[tuple[float, str, ServiceCheckStatus]] = []
        self.answer: Callable[[str], Any] = lambda target: None
        loop = asyncio.get_running_loop()
        self.began_at = loop.time()

        async def call(target: str, timeout_s: float) -> Any:
            return self.answer(target)

        def changed(service: str, standing: ServiceCheckStatus) -> None:
            self.told.append((round(loop.time() - self.began_at, 1), service, standing))

        self.checking = HealthChecker(loop, random.Random(1), call, changed, scripts_max=2)

    def raft_statuses(self) -> list[tuple[Health, bool]]:
        return [(standing.health, standing.is_ready) for _, _, standing in self.told]


@asynccontextmanager
async def looking(*checks: Check, endpoint: str = "") -> AsyncIterator[Looked]:
    looked = Looked()
    looked.checking.set_checks("math", checks, endpoint)
    await looked.checking.start(1.0)
    try:
        yield looked
    finally:
        await looked.checking.close()


@virtual
async def test_a_service_is_ready_after_its_first_check_and_falls_after_three_failures():
    well = True
    async with looking(Check(lambda: well, every=10)) as looked:
        assert looked.raft_statuses() == [(P, True)]
        well = False
        await asyncio.sleep(30)
        assert looked.raft_statuses()[1:] == [(C, True)]
        # One interval, and then a fifth of it twice: whoever is in doubt looks again soon.
        assert 12 < looked.told[-1][0] < 16
        well = True
        await asyncio.sleep(20)
        assert looked.raft_statuses()[2:] == [(P, True)]


@virtual
async def test_readiness_alarms_nobody():
    warm = False
    async with looking(
        Check(lambda: warm, every=1, readiness=True), Check(lambda: True, every=1, name="live")
    ) as looked:
        assert looked.raft_statuses()[-1] == (P, False)
        warm = True
        await asyncio.sleep(5)
        assert looked.raft_statuses()[-1] == (P, True)


@virtual
async def test_the_worst_check_counts_and_gives_the_reason():
    async with looking(Check(lambda: "warning", name="disk"), Check(lambda: 1 / 0, name="sums")) as looked:
        assert looked.told[-1][2] == ServiceCheckStatus(C, True, "sums", "ZeroDivisionError: division by zero")


@virtual
async def test_calls_go_to_the_service_itself():
    asked: list[str] = []

    def answer(target: str) -> bool:
        asked.append(target)
        if len(asked) > 2:
            raise Unreachable("gone")
        return True

    looked = Looked()
    looked.answer = answer
    looked.checking.set_checks("math", [Check("call:ping", every=1, fall=1), Check("call:", every=1, fall=1)], "")
    await looked.checking.start(1.0)
    assert sorted(asked) == ["math", "math.ping"]
    await asyncio.sleep(1.5)
    assert looked.told[-1][2].note.endswith(": gone")
    await looked.checking.close()


@virtual
async def test_a_check_that_times_out_has_failed():
    async def stuck() -> None:
        await asyncio.sleep(1000)

    async with looking(Check(stuck, timeout=0.5)) as looked:
        assert looked.told[-1][2] == ServiceCheckStatus(C, True, "stuck", "no answer within 0.5 s")


@virtual
async def test_a_heartbeat_is_waited_for():
    async with looking(Check("heartbeat", every=1, fall=2)) as looked:
        assert looked.raft_statuses() == []  # and the start did not wait for it
        looked.checking.beat("math")
        for _ in range(5):
            await asyncio.sleep(0.9)
            looked.checking.beat("math")
        assert looked.raft_statuses() == [(P, True)]
        await asyncio.sleep(3)
        assert looked.raft_statuses()[-1] == (C, True)
        with pytest.raises(NotFound, match="has no check heartbeat"):
            looked.checking.beat("other")


@virtual
async def test_a_check_can_be_run_on_demand():
    well = True
    async with looking(Check(lambda: well, every=3600, fall=1)) as looked:
        well = False
        looked.checking.check_now("math")
        await asyncio.sleep(0.1)
        assert looked.raft_statuses()[-1] == (C, True)
        with pytest.raises(NotFound, match="has no check that can be run"):
            looked.checking.check_now("other")


@virtual
async def test_endpoints_are_filled_in(monkeypatch: pytest.MonkeyPatch):
    asked: list[object] = []

    async def connect(host: str, port: int) -> tuple[Health, str]:
        asked.append((host, port))
        return P, ""

    async def get(url: str) -> tuple[Health, str]:
        asked.append(url)
        return P, ""

    monkeypatch.setattr(health_checker, "connect_tcp", connect)
    monkeypatch.setattr(health_checker, "probe_http", get)
    checks = [Check("tcp:"), Check("tcp:[::1]:80"), Check("http:/health"), Check("https://example.org/x")]
    async with looking(*checks, endpoint="10.0.0.5:8080"):
        assert asked == [("10.0.0.5", 8080), ("::1", 80), "http://10.0.0.5:8080/health", "https://example.org/x"]


@virtual
async def test_only_so_many_scripts_run_at_once(monkeypatch: pytest.MonkeyPatch):
    running, most = 0, 0

    async def run(command: str) -> tuple[Health, str]:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.1)
        running -= 1
        return P, ""

    monkeypatch.setattr(health_checker, "run_script", run)
    async with looking(*(Check("script:true", name=str(number)) for number in range(6))) as looked:
        assert (most, looked.raft_statuses()[-1]) == (2, (P, True))


@virtual
async def test_each_check_is_described_with_its_health_and_note():
    async with looking(Check(lambda: False, name="well", every=60), Check("heartbeat")) as looked:
        first, second = looked.checking.describe()
        assert (first["check"], first["health"], first["note"], first["looks"]) == (
            "well",
            C,
            "the service reports that it is unhealthy",
            1,
        )
        assert (second["health"], second["note"], second["age_s"]) == (None, "not checked yet", None)
        looked.checking.forget("math")
        assert looked.checking.describe() == []


@virtual
async def test_a_start_that_is_given_up_leaves_nothing_behind():
    looked = Looked()
    looked.checking.set_checks("math", [Check(lambda: asyncio.sleep(60), timeout=60)], "")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await looked.checking.start(30)
    await looked.checking.close()
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.parametrize(("result", "health"), [("False_", C), ("True_", P)])
@virtual
async def test_a_numpy_boolean_counts_as_a_boolean(result: str, health: Health):
    returned = getattr(pytest.importorskip("numpy"), result)
    async with looking(Check(lambda: returned)) as looked:
        assert looked.raft_statuses()[-1] == (health, True)
