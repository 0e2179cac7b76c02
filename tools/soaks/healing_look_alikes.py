"""The look-alikes of `soak healing`: harmless events that test the healer for false positives.

Each raises the same problem as a real fault, but needs no remedy, because it ends by itself. Its function returns when
it has ended.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import fdn
from tools.soaks.healing_app import LIMITS, Cart
from tools.soaks.healing_cluster import NAMES, HealingCluster, insist

__all__ = ("LOOK_ALIKES", "Scene")


class Scene(NamedTuple):
    """Where a look-alike happens: the cluster, a node with a copy of the stream, its process, and the turn."""

    cluster: HealingCluster
    victim: str
    pid: int
    turn: int

    async def plant(self, fault: str, *names: str) -> None:
        """Switch a behaviour of the app on, on the victim or on `names`. An empty `fault` switches it off."""
        for name in names or [self.victim]:
            await insist(lambda name=name: self.cluster.call(f"plant_{name}", fault))  # type: ignore[misc]

    async def hold(self, fault: str, seconds: float, *names: str) -> None:
        """Switch a behaviour of the app on for `seconds`."""
        await self.plant(fault, *names)
        await asyncio.sleep(seconds)
        await self.plant("", *names)

    async def release(self, path: str, value: object) -> None:
        """Release one value of the configuration."""
        await insist(lambda: self.cluster.ask("fdn.config.set", {"values": {path: value}}))


async def _quick_reboot(scene: Scene) -> None:
    """A machine dies, and is back within seconds."""
    scene.cluster.processes[scene.victim].kill()
    await asyncio.sleep(4)
    scene.cluster.start_again(scene.victim)


async def _filled_pool(scene: Scene) -> None:
    """A pool of connections grows as fast as the leak does, and stops at 86 % of the descriptors."""
    await scene.hold("pool", 80)


async def _paused_machine(scene: Scene) -> None:
    """A virtual machine is paused for its migration."""
    os.kill(scene.pid, signal.SIGSTOP)
    await asyncio.sleep(7)
    os.kill(scene.pid, signal.SIGCONT)


async def _crashed_copy(scene: Scene) -> None:
    """A holder of the stream is killed in the middle of its writes. Its supervisor starts it with a sound store."""
    os.kill(scene.pid, signal.SIGKILL)
    await asyncio.sleep(5)


async def _short_cut(scene: Scene) -> None:
    """A switch restarts."""
    scene.cluster.isolate(scene.victim)
    await asyncio.sleep(8)
    scene.cluster.processes.heal()


async def _outage_after_release(scene: Scene) -> None:
    """The database refuses connections, just after the release of a section that the failing service does not read."""
    await scene.release("banner.text", f"sale {scene.turn}")
    await asyncio.sleep(3)
    await scene.hold("outage", 20, *NAMES)


async def _slow_database(scene: Scene) -> None:
    """The database is slow for all instances."""
    await scene.hold("slow", 30, *NAMES)


async def _rolling_edit(scene: Scene) -> None:
    """A deployment tool writes one new value into the file of one node after another."""
    for name in NAMES:
        with (scene.cluster.folder / f"{name}.toml").open("a") as file:
            file.write(f"quota_{scene.turn} = 99\n")
        await asyncio.sleep(4)
    await insist(lambda: scene.cluster.ask("fdn.config.fix", {"path": f"shop.quota_{scene.turn}"}))  # its reload


async def _maintenance(scene: Scene) -> None:
    """An operator stops a node in order, for longer than the healer waits for a dead one."""
    await asyncio.to_thread(scene.cluster.processes[scene.victim].stop)
    await asyncio.sleep(20)
    scene.cluster.start_again(scene.victim)


async def _batch_of_files(scene: Scene) -> None:
    """A batch opens files faster than the leak does, up to 86 % of the descriptors, and closes them."""
    await scene.hold("batch", 32)


async def _long_task(scene: Scene) -> None:
    """A task computes on the event loop for twice `data.stall_max_s`."""
    await (await (await scene.cluster.observer()).submit("month_end", 30.0)).result(timeout=120)


async def _damaged_leftover(scene: Scene) -> None:
    """A holder of the stream restarts beside a damaged file that an operator has left in its data directory."""
    (scene.cluster.folder / f"{scene.victim}.data" / "streams.db.bak").write_bytes(os.urandom(8192))
    await asyncio.to_thread(scene.cluster.processes[scene.victim].stop)
    scene.cluster.start_again(scene.victim)


async def _one_link(scene: Scene) -> None:
    """Two living nodes cannot reach each other."""
    other = [name for name in NAMES if name != scene.victim][-1]
    scene.cluster.processes.cut([scene.victim], [other])
    await asyncio.sleep(25)
    scene.cluster.processes.heal()


async def _outage_after_unread_path(scene: Scene) -> None:
    """The database refuses connections, just after the release of an unread path in the failing service's section."""
    await scene.release(f"shop.quota_{LIMITS - 1}", 11 + scene.turn)
    await scene.hold("outage", 20, *NAMES)


async def _hot_actor(scene: Scene) -> None:
    """One actor gets a fifth more calls than it can run."""

    async def add() -> None:
        with contextlib.suppress(fdn.Error):
            await client.actor(Cart, "sale").add(0.15)

    client = await scene.cluster.observer()
    async with asyncio.TaskGroup() as calls:
        for _ in range(8 * 25):
            calls.create_task(add())
            await asyncio.sleep(1 / 8)


async def _override(scene: Scene) -> None:
    """An operator gives one node another value for a while."""
    wanted = {"values": {f"shop.quota_{LIMITS - 2}": 99}, "node": scene.victim, "ttl_s": 30}
    await insist(lambda: scene.cluster.ask("fdn.config.override", wanted))
    await asyncio.sleep(30)


# The look-alikes of each real fault. The first of each was written from the list of problems alone.
LOOK_ALIKES: Final[dict[str, dict[str, Callable[[Scene], Awaitable[None]]]]] = {
    "kill": {"quick_reboot": _quick_reboot, "maintenance": _maintenance},
    "leak": {"filled_pool": _filled_pool, "batch_of_files": _batch_of_files},
    "hang": {"paused_machine": _paused_machine, "long_task": _long_task},
    "damaged_copy": {"crashed_copy": _crashed_copy, "damaged_leftover": _damaged_leftover},
    "cut": {"short_cut": _short_cut, "one_link": _one_link},
    "bad_release": {"outage_after_release": _outage_after_release, "unread_path": _outage_after_unread_path},
    "slow_instance": {"slow_database": _slow_database, "hot_actor": _hot_actor},
    "drift": {"rolling_edit": _rolling_edit, "override": _override},
}
