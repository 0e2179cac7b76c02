"""The tuner's loop: measure, roll out one new value, measure again, and keep or revert the value.

A *load* is a mix of kinds of work, for which the tuner remembers its own values. `KNOBS` lists the tunable settings.
The values reach the nodes as a *release* of the live configuration section `fdn_tuning`. A release *on trial* runs only
on a few canary nodes, and is reverted if they get worse.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest, Conflict, Error
from fdn.services.config.model import DISPLACED
from fdn.services.tuning.decisions import (
    ClusterActivity,
    TuningVerdict,
    compare_measurements,
    failure_shares,
    load_for,
    may_switch_in_s,
    next_move,
    risen_failures,
)
from fdn.services.tuning.knobs import KNOBS
from fdn.services.tuning.requests import KnownLoad, TuningAttempt
from fdn.services.tuning.settings import TuningSettings
from fdn.services.tuning.tuning_store import TuningStore

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.config.api import LiveConfig

__all__ = ("LimitTuner", "tuned_values")

_log = logging.getLogger(__name__)
_SAMPLES: Final = 5  # samples in one measurement
_CANARY_SHARE: Final = 0.25  # share of the nodes that get a new value first, as canaries
# The length of a canary trial, in sample periods.
_TRIAL_SAMPLES: Final = 3
# The loads that are remembered, and below the attempts that each load remembers.
_LOADS_MAX: Final = 16
_ATTEMPTS_MAX: Final = 24
# Caps `switches`, the exponent of the wait between two switches of load.
_SWITCHES_MAX: Final = 12


def tuned_values(snapshot: Any) -> dict[str, int]:
    """Return the values of a snapshot of the section `fdn_tuning`, by setting."""
    return {setting: getattr(snapshot, knob.field) for setting, knob in KNOBS.items()}


class LimitTuner:
    """The tuner. It runs on every enabled node, and acts only on the node that holds the lease.

    `is_changing` is stored before each change of the configuration, so that a successor reverts an unfinished attempt.

    Args:
        sample: Returns all members' work since the last sample.
    """

    def __init__(
        self,
        kernel: "Kernel",
        store: TuningStore,
        config: "LiveConfig[Any]",
        sample: Callable[[], Awaitable[ClusterActivity]],
    ) -> None:
        self._kernel, self._store, self._config, self._sample = kernel, store, config, sample
        self._settings: TuningSettings = kernel.settings.section("tuning")
        # the share of failures of each kind of work that the kept values are known not to cause
        self._usual_failures: dict[str, float] = {}

    async def run(self) -> None:
        """Run rounds until cancelled."""
        while True:
            try:
                if await self._round():
                    continue
            except Conflict as error:
                _log.debug("self-tuning begins again: %s", error)
                await asyncio.sleep(self._settings.sample_s)
                continue
            except Error as error:
                _log.debug("self-tuning waits: %s", error)
            except Exception:
                _log.exception("a round of self-tuning failed")
            await asyncio.sleep(_SAMPLES * self._settings.sample_s)

    async def _round(self) -> bool:
        """Run one round. Return whether the next should follow at once."""
        store = self._store
        await store.read()
        state = store.state
        # Writing the state also takes the lease.
        if not store.lease_holder and self._kernel.is_ready():
            await store.write()
        if store.lease_holder != self._kernel.identity.node:
            return False
        if state.is_changing:
            await self._reconcile("self-tuning returns to its last decision")
        if state.stopped:
            return False
        samples = await self._measure()
        if not self._is_in_force(state.values):
            await self._yield_to_operator()
            return False
        if state.values and self._have_failures_risen(samples):
            await self._check_kept_values(state.loads[0], samples)
            return True
        if (load := load_for(samples, state.loads)) is None:
            return await self._set_summary("There is too little work to measure.")
        if load.values != state.values:
            return await self._switch_load(load)
        if not state.loads or state.loads[0] is not load:
            self._make_current(load)
            await store.write()
        if move := next_move(load, samples, self._kernel.wall(), self._settings.retry_s):
            await self._attempt(load, samples, *move)
            return True
        if load.values:
            return await self._set_summary(
                f"The load ({load.name}) has gained {load.gain:.0%}. Nothing more can be gained."
            )
        why = "no other value helped" if load.attempts else "no tunable limit holds it back"
        return await self._set_summary(f"Nothing can be gained for the load ({load.name}): {why}.")

    async def _yield_to_operator(self) -> None:
        """Stop, and leave the live configuration as an operator has set it."""
        state = self._store.state
        state.stopped, state.is_changing = "an operator has changed the section fdn_tuning", False
        await self._store.write()
        self._journal("tuning", "self-tuning stops", cause=state.stopped, level="warning")

    async def _switch_load(self, load: KnownLoad) -> bool:
        """Switch to the values of another load, unless the last switch is too recent. A new load has the defaults."""
        state, now = self._store.state, self._kernel.wall()
        if may_switch_in_s(state, now):
            return await self._set_summary(
                f"The load ({load.name}) waits for its values, because the load changes often."
            )
        is_recent = now - state.switched_at < self._settings.retry_s
        state.switches, state.switched_at = min(_SWITCHES_MAX, state.switches + 1) if is_recent else 1, now
        state.values, state.summary = dict(load.values), f"The load has changed to {load.name}."
        self._make_current(load)
        text = f"self-tuning changes to {'the remembered values' if load.values else 'the defaults'}"
        await self._reconcile(f"{text} for {load.name}")
        self._journal("tuning", text, cause=f"the load has changed to {load.name}")
        return True

    async def _attempt(self, load: KnownLoad, before: Sequence[ClusterActivity], setting: str, tried: int) -> None:
        """Try one value, compare it with the measurement `before`, and keep or revert it."""
        state, gain_min = self._store.state, self._settings.gain_min
        old = load.values.get(setting, KNOBS[setting].default)
        state.is_changing, state.summary = True, f"Trying {setting} = {tried} for the load ({load.name})."
        await self._store.write()
        # A non-empty result means that the canary trial was reverted.
        if refusal := await self._stage(setting, tried, f"self-tuning tries {setting} for {load.name}"):
            verdict = TuningVerdict(0.0, refusal)
        else:
            after = await self._measure()
            # measure again, because a rejection lasts for `retry_s`
            if (verdict := compare_measurements(before, after, gain_min)).is_inconclusive:
                verdict = compare_measurements(before, after := await self._measure(), gain_min)
            # The load may have risen meanwhile, or a database may have got faster, so measure the old value again.
            if verdict.gain:
                await self._release(state.values, f"self-tuning checks the gain of {setting}")
                if (check := compare_measurements(await self._measure(), after, gain_min)).is_inconclusive:
                    check = compare_measurements(await self._measure(), after, gain_min)
                # Verdicts are tuples that begin with the gain, so this takes the smaller gain.
                verdict = min(verdict, check)
            if verdict.gain:
                self._usual_failures = failure_shares(after)
        attempt = TuningAttempt(self._kernel.wall(), setting, old, tried, bool(verdict.gain), verdict.evidence)
        load.attempts = [*load.attempts, attempt][-_ATTEMPTS_MAX:]
        if verdict.gain:
            load.values[setting] = state.values[setting] = tried
            load.gain = round((1 + load.gain) * (1 + verdict.gain) - 1, 3)
        text = f"self-tuning {'keeps' if verdict.gain else 'rejects'} {setting} = {tried}"
        state.summary = f"{text.capitalize()}."
        await self._reconcile(text)
        self._journal(setting, text, cause=verdict.evidence)

    def _have_failures_risen(self, samples: Sequence[ClusterActivity]) -> bool:
        """Return whether some work fails more than usual. The usual share follows a falling share."""
        shares, usual = failure_shares(samples), self._usual_failures
        for name in usual.keys() & shares.keys():
            usual[name] = min(usual[name], (usual[name] + shares[name]) / 2)
        return bool(risen_failures(usual, samples))

    async def _check_kept_values(self, load: KnownLoad, tuned: Sequence[ClusterActivity]) -> None:
        """Measure the defaults after a rise of failures. The kept values stay only if they still do better."""
        state = self._store.state
        state.is_changing, state.summary = True, f"Trying the defaults, because the load ({load.name}) fails more."
        await self._store.write()
        await self._release({}, "self-tuning checks its values after failures")
        untuned = await self._measure()
        if not (self._is_in_force({}) or self._is_in_force(state.values)):
            await self._yield_to_operator()
            return
        verdict = compare_measurements(untuned, tuned, self._settings.gain_min)
        with_values, with_defaults = failure_shares(tuned), failure_shares(untuned)
        cured = [name for name in risen_failures(with_defaults, tuned) if name in with_defaults]
        if not cured and (verdict.gain or risen_failures(with_values, untuned)):
            self._usual_failures |= with_values
            text, cause = "self-tuning keeps its values", "the defaults do worse"
        else:
            text, cause = "self-tuning returns to the defaults", verdict.evidence
            # Values that have only lost their gain are not rejected, so the tuner may try them again at once.
            for setting, value in state.values.items() if cured else ():
                default = KNOBS[setting].default if setting in KNOBS else value
                attempt = TuningAttempt(self._kernel.wall(), setting, default, value, False, cause)
                load.attempts = [*load.attempts, attempt][-_ATTEMPTS_MAX:]
            state.values = {}
            load.values, load.gain = {}, 0.0
        state.summary = f"{text.capitalize()}."
        await self._reconcile(text)
        self._journal("tuning", text, cause=cause)

    async def _stage(self, setting: str, value: int, why: str) -> str:
        """Roll a value out to some nodes, and then to all. Return the evidence if the trial was reverted."""
        values, watch_s = {KNOBS[setting].field: value}, _TRIAL_SAMPLES * self._settings.sample_s
        try:
            release = await self._config.set(values, why=why, first=_CANARY_SHARE, watch=watch_s)
        except BadRequest:  # a trial needs two enabled nodes
            release = await self._config.set(values, why=why)
        # `_store.check` raises `Conflict` if an operator or another node has changed the tuner's state.
        while release.state == "trial":
            await asyncio.sleep(self._settings.sample_s / 2)
            await self._store.check()
            release = next((it for it in await self._config.history(3) if it.number == release.number), release)
        if release.evidence == DISPLACED:  # says nothing about the value, so it is no rejection
            raise Conflict("a value is on trial")
        return release.evidence if release.state == "reverted" else ""

    async def _reconcile(self, why: str) -> None:
        """Store the state, and make the live configuration match its `values`."""
        state = self._store.state
        state.is_changing = True
        await self._store.write()
        await self._release(state.values, why)
        state.is_changing = False
        await self._store.write()

    async def _release(self, values: Mapping[str, int], why: str) -> None:
        """Release `values` as the live configuration, unless it already has them.

        Raises:
            Conflict: A release is on trial.
        """
        if any(it.state == "trial" for it in await self._config.history(1)):
            raise Conflict("a value is on trial")
        if not self._is_in_force(values):
            unset = [knob.field for setting, knob in KNOBS.items() if setting not in values]
            fields = {KNOBS[setting].field: value for setting, value in values.items() if setting in KNOBS}
            await self._config.set(fields, unset=unset, why=why)

    def _is_in_force(self, values: Mapping[str, int]) -> bool:
        """Return whether the live configuration has exactly `values`, and the defaults for the other settings."""
        running = tuned_values(self._config.now)
        return all(running[setting] == values.get(setting, knob.default) for setting, knob in KNOBS.items())

    async def _measure(self) -> list[ClusterActivity]:
        samples = []
        for _ in range(_SAMPLES + 1):
            await asyncio.sleep(self._settings.sample_s)
            await self._store.check()
            samples.append(await self._sample())
        return samples[1:]  # the first sample only lets the last change settle

    def _make_current(self, load: KnownLoad) -> None:
        """Move a load to the front of the known loads, which marks it as the current one."""
        state = self._store.state
        state.loads = [load, *(it for it in state.loads if it is not load)][:_LOADS_MAX]

    async def _set_summary(self, summary: str) -> bool:
        """Store a new summary. Always return False, so that `_round` can return the result."""
        if summary != self._store.state.summary:
            self._store.state.summary = summary
            await self._store.write()
        return False

    def _journal(self, subject: str, text: str, *, cause: str, level: str = "info") -> None:
        _log.info("%s: %s", text, cause)
        self._kernel.journal.write("tuning", subject, text, cause=cause, actor=self._kernel.identity.name, level=level)
