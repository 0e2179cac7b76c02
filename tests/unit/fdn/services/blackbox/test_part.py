import asyncio
import threading

import pytest

from fdn.services.blackbox import part
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, started


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("bytes_max", [16_384, 2048])
@virtual
async def test_two_neighbours_hold_the_box_also_after_a_restart(bytes_max):
    async with Cluster(parts={"debug": {"blackbox_bytes_max": bytes_max}}) as cluster:
        n1, *_ = await started(cluster)
        await cluster.start()
        ids = [await n1.call("order", 0.5) for _ in range(20)]
        await cluster.advance(3)
        cluster.kill("n3")
        await cluster.start("n3")
        await cluster.advance(5)
        new, old = (await ask(n1, "blackbox.get", name="n3"))["boxes"]
        assert (new["running"], old["running"], new["spans"]) == (True, False, [])
        assert sorted(old["held_by"]) == ["n1", "n4"]
        assert old["spans"][0]["trace_id"] == ids[-1]
        assert len(old["memory"]) == 3


@virtual
async def test_stacks_are_sampled_again_only_after_a_thread_has_run(monkeypatch):
    used_s, samples, done = {threading.get_ident(): 1.0}, [], threading.Event()
    control = threading.Thread(target=done.wait, name="fdn-control-other")
    control.start()

    def thread_times(threads):
        return {it.ident: used_s[it.ident] for it in threads if it.ident in used_s}

    def count_samples() -> int:
        part._busy_stacks(asyncio.get_running_loop(), age_s_max=0)
        return len(samples)

    monkeypatch.setattr(part, "thread_times", thread_times)
    monkeypatch.setattr(part, "folded_stacks", lambda loop, tasks_max, skipped: samples.append(skipped) or [])
    try:
        assert (count_samples(), count_samples()) == (1, 1)
        assert control.ident in samples[0]
        used_s[control.ident] = 1.0
        assert count_samples() == 1
        used_s[threading.get_ident()] += 1e-6
        assert count_samples() == 2
        used_s.clear()  # as on a system without such clocks
        assert (count_samples(), count_samples()) == (3, 4)
    finally:
        done.set()
        control.join()
