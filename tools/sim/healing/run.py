"""Plays one story on real nodes, as their operator, and watches which values and instances are in force."""

import asyncio
import contextlib
import dataclasses
import hashlib
import logging
import math
import time
import traceback
from typing import Any, Final

import fdn
from fdn.settings import ConsensusSettings, DataSettings, RegistrySettings, RelaySettings, ReplicaSettings
from fdn.testing import Cluster, virtual
from fdn.testing.trials import repeatable
from tools.sim.healing import oracle
from tools.sim.healing.oracle import Record, Verdict
from tools.sim.healing.shop import Shop, Site, value_of
from tools.sim.healing.story import Mistake, Release, Story, draw

__all__ = ("Played", "play")

# Heartbeats are most of an idle node's work, and no node fails here. The healer's own settings keep their defaults.
_SETTINGS: Final[dict[str, Any]] = {
    "preset": "wan",
    "consensus": ConsensusSettings(heartbeat_interval_s=1, election_timeout_s=3),
    "data": DataSettings(beat_interval_s=2, stall_warn_s=5),
    "relay": RelaySettings(enabled=False),
    "registry": RegistrySettings(load_interval_s=30),
    "replicas": ReplicaSettings(compare_interval_s=60),
    "parts": {"debug": {"blackbox_interval_s": 0}},
}
_POLL_S: Final = 0.5  # between two polls of the nodes' values
_HISTORY_POLL_S: Final = 5.0  # between two requests for the history
_CALM_S: Final = 15.0  # after the last change, for a late action to begin
_REPEAT_S: Final = 45.0  # after a repeated release; longer than `healing.pause_s`
_GRACE_PERIOD_S: Final = 90.0  # for the healer to correct itself; longer than `healing.check_s`
_OPEN_S_MAX: Final = 240.0
_WRONG_CENTS: Final = 10


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Played:
    """The result of a seed.

    Attributes:
        lines: The story, and what happened.
        digest: A hash of the lines and of all calls.
    """

    story: Story
    verdict: Verdict
    lines: list[str]
    digest: str
    calls: int
    virtual_s: float
    processor_s: float


def play(seed: int) -> Played:
    """Run and judge one seed."""
    began_s = time.process_time()
    run = _Run(draw(seed))
    record = run.record
    logger = logging.getLogger("fdn")
    level = logger.level
    logger.setLevel(logging.CRITICAL)  # handlers fail on purpose
    try:
        with repeatable(seed):
            virtual(run.play)()
    except Exception as error:
        record.breaches.append(f"the run did not end: {error!r}\n{traceback.format_exc()}")
    finally:
        logger.setLevel(level)
    lines = [*record.story.lines(), *(f"{at_s:7.1f}  {text}" for at_s, text in run.events())]
    return Played(
        story=record.story,
        verdict=oracle.judge(record),
        lines=lines,
        digest=hashlib.sha256(repr((lines, record.shop.calls)).encode()).hexdigest()[:16],
        calls=len(record.shop.calls),
        virtual_s=record.now_s,
        processor_s=time.process_time() - began_s,
    )


class _Run:
    def __init__(self, story: Story) -> None:
        self.record = Record(story=story, shop=Shop(story, self._now))
        self._story = story
        self._cluster = Cluster(seed=story.seed, **_SETTINGS)
        self._began_at = 0.0
        self._notes: list[tuple[float, str]] = []
        self._due = [(it.at_s, it) for it in story.releases]
        self._mistake = story.mistake  # until it is revoked
        self._mistake_number = 0  # of its release

    async def play(self) -> None:
        story = self._story
        async with contextlib.aclosing(self._cluster) as cluster:
            for name in story.nodes:
                await cluster.start(name, self.record.shop.app_of(name))
            await cluster.settle()
            for node in cluster.nodes:
                await node.config(Site).get()
            await cluster[story.operator].healing.enable("all")
            self._began_at = asyncio.get_running_loop().time()
            self.record.began_at = cluster.now.timestamp()
            tasks = [asyncio.create_task(self.record.shop.call(cluster[story.caller]))]
            if story.mistake is not None:
                tasks += [asyncio.create_task(self._watch_price(it, story.mistake.path)) for it in cluster.nodes]
            try:
                await self._operate()
                assert not any(it.done() for it in tasks), tasks
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)

    def events(self) -> list[tuple[float, str]]:
        """Return what the operator and the healer did, in the order of time."""
        record, events = self.record, [*self._notes]
        for it in record.actions:
            events.append((it.at - record.began_at, f"HEALER {it.remedy} {it.target}: {it.why}"))
            ended_s = (it.revised_at or it.ended_at or record.began_at + record.now_s) - record.began_at
            events.append((ended_s, f"HEALER {it.remedy} {it.target} is {it.outcome}: {it.result}"))
        return sorted(events, key=lambda event: event[0])

    def _now(self) -> float:
        return asyncio.get_running_loop().time() - self._began_at

    async def _operate(self) -> None:
        """Make the releases, and return when the healer has come to rest."""
        record, asks_at_s = self.record, 0.0
        while True:
            await asyncio.sleep(min([_POLL_S, *(at_s - self._now() for at_s, _ in self._due)]))
            self._poll_values()
            for due in [it for it in self._due if it[0] <= self._now() + 1e-6]:
                self._due.remove(due)
                await self._release(due[1])
            if self._mistake is not None:
                await self._go_on_with(self._mistake)
                continue
            changed_s = max(self._story.last_change_s, record.revoked_at_s if self._story.mistake else 0.0)
            calm_at_s = max([changed_s + _CALM_S, *(it + _REPEAT_S for it in record.repeats.values())])
            if self._due or record.now_s < max(calm_at_s, asks_at_s) or not oracle.is_healing_decided(record):
                continue
            asks_at_s = record.now_s + _HISTORY_POLL_S
            await self._fetch_history()
            is_open = any(it.outcome in ("running", "undoing") for it in record.actions)
            is_wrong = oracle.lasting_wrong_actions(record) or oracle.wrongly_praised(record)
            if record.now_s >= calm_at_s + (_OPEN_S_MAX if is_open else _GRACE_PERIOD_S if is_wrong else 0):
                break
        self._notes.append((record.now_s, "the end"))
        for step in await self._cluster[self._story.operator].healing.plan():
            self._notes.append((record.now_s, f"the plan has {step.remedy} {step.target}: {step.obstacle}"))
            if step.command:
                record.proposals.append(step.command)

    async def _go_on_with(self, mistake: Mistake) -> None:
        """Release the wrong price or revoke it, if that is due."""
        record, config = self.record, self._cluster[self._story.operator].config(Site)
        prices = {value_of(it.config(Site).now, mistake.path) for it in self._cluster.nodes}
        is_in_trial = any(record.lost_on.values()) or prices != {_WRONG_CENTS}
        if not self._mistake_number:
            if record.now_s >= mistake.at_s:
                made = await config.set({mistake.path: _WRONG_CENTS}, never_take_back=mistake.is_settled)
                self._mistake_number = made.number
                self._notes.append((self._now(), f"OPERATOR release {self._mistake_number}: a wrong {mistake.path}"))
        elif record.now_s >= mistake.at_s + mistake.lasts_s or (mistake.ends_in_trial and is_in_trial):
            await self._revoke(mistake)
            record.revoked_at_s = self._now()
            record.revoked_in_trial = is_in_trial
            self._mistake = None
            self._notes.append((self._now(), f"OPERATOR has revoked the wrong {mistake.path} by {mistake.way}"))
            if mistake.next_after_s is not None:
                at_s = self._now() + mistake.next_after_s
                self._due.append((at_s, Release(at_s=at_s, path=mistake.path, value=1200)))

    async def _revoke(self, mistake: Mistake) -> None:
        config = self._cluster[self._story.operator].config(Site)
        price = value_of(Site(), mistake.path)
        if mistake.way == "a rollback":
            newest = next(it for it in await config.history() if it.state == "stable")
            if newest.number != self._mistake_number:  # a rollback to the right price would end the later releases too
                await config.set({mistake.path: (price := 900)})
                await config.set({mistake.path: _WRONG_CENTS}, never_take_back=mistake.is_settled)
            await config.rollback()
        elif mistake.way == "an unset":
            await config.set(unset=[mistake.path])
        elif mistake.way == "the earlier value":
            await config.set({mistake.path: price})
        else:
            await config.set({mistake.path: (price := 900)})
            await config.set({mistake.path: _WRONG_CENTS}, first=0.5)
            await config.rollback()
        self.record.made.append(Release(at_s=self._now(), path=mistake.path, value=price))

    async def _watch_price(self, node: fdn.Node, path: str) -> None:
        """Check each snapshot of a node, including one that lasts less than a polling interval."""
        async for site in node.config(Site).watch():
            if value_of(site, path) == _WRONG_CENTS and math.isfinite(self.record.revoked_at_s):
                self.record.wrong_prices.append((self._now(), node.name))

    async def _release(self, release: Release) -> None:
        record = self.record
        is_repeat = release in record.made
        if is_repeat and record.last_release(release.path) is not release:
            return
        record.released_in_trial |= any(0 < len(it) < len(self._story.nodes) for it in record.lost_on.values())
        try:
            made = await self._cluster[self._story.operator].config(Site).set({release.path: release.value})
        except fdn.Error as error:
            record.breaches.append(f"an operator's release is refused: {release.path}: {error!r}")
            return
        text = f"release {made.number}: {release.path} = {release.value}{' again' * is_repeat}"
        self._notes.append((self._now(), f"OPERATOR {text}"))
        if is_repeat:
            record.repeats[release] = self._now()
        else:
            record.made.append(release)

    def _poll_values(self) -> None:
        """Note the nodes that lack the operator's last value of a path."""
        record = self.record
        record.now_s = self._now()
        sites = {node.name: node.config(Site).now for node in self._cluster.nodes}
        record.values = {it.path: {name: value_of(sites[name], it.path) for name in sites} for it in record.made}
        for release in record.made:
            is_last = record.last_release(release.path) is release
            nodes = [name for name, value in record.values[release.path].items() if is_last and value != release.value]
            if nodes == record.lost_on.get(release, []):
                continue
            self._notes.append((record.now_s, f"{release.path} = {release.value} is away on {nodes or 'no node'}"))
            is_first = release not in record.lost_on
            record.lost_on[release] = nodes
            record.losses.append((record.now_s, release, nodes))
            if is_first and release.repeats_after_s is not None:
                self._due.append((record.now_s + release.repeats_after_s, release))

    async def _fetch_history(self) -> None:
        node = self._cluster[self._story.operator]
        self.record.actions = [it for it in reversed((await node.healing.history(limit=200)).actions) if it.enabled]
        self.record.history = await node.config(Site).history(200)
        self._poll_values()
