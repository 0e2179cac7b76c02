"""The node part for self-tuning. A node without `tuning.enabled` loads it only to report its work."""

import asyncio
import contextlib
import contextvars
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.errors import ConfigError, Conflict
from fdn.parts import PartOf
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel_all, start_task
from fdn.services.tuning import requests
from fdn.services.tuning.decisions import ClusterActivity, merge_activity
from fdn.services.tuning.knobs import KNOBS
from fdn.services.tuning.settings import TuningSettings
from fdn.services.tuning.tuned_node import TunedNode
from fdn.services.tuning.tuner import LimitTuner, tuned_values
from fdn.services.tuning.tuning_store import TuningStore

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.config.api import LiveConfig

__all__ = ("TuningPart",)

_ENABLE: Final = "set tuning.enabled = true, or FDN_TUNING__ENABLED=true, on the nodes to tune"
_WRITES_MAX: Final = 5


class TuningPart(Part):
    """Applies the tuned values as they change, samples this node, and runs a `LimitTuner`."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._settings: TuningSettings = kernel.settings.section("tuning")
        self._metadata = MetadataStore(
            lambda name, payload: kernel.host.run(kernel.consensus.request_store(name, payload))
        )
        self._config: LiveConfig[Any] | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        self._node = TunedNode(self.kernel, is_enabled=self._settings.enabled)
        if self._settings.enabled:
            # imported late, because a node may adopt every imported section
            from fdn.services.tuning.section import TunedValues

            self._config = self.kernel.node.config(TunedValues)

    def on_ready(self) -> None:
        if self._config is not None:
            tuner = LimitTuner(self.kernel, self._store(), self._config, self._sample_all)
            for work in (self._follow(self._config), tuner.run()):
                self._tasks.append(start_task(work, name="fdn-tuning", context=contextvars.Context()))

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    @responds_to(requests.SampleActivity)
    async def _sample(self, request: requests.SampleActivity) -> requests.NodeActivity:
        if self._config is not None:
            self._node.apply(tuned_values(self._config.now))
        return self._node.sample()

    @responds_to(requests.GetTuning)
    async def _status(self, request: requests.GetTuning) -> requests.TuningStatus:
        return self._status_of(await self._read())

    @responds_to(requests.SwitchTuning)
    async def _switch(self, request: requests.SwitchTuning) -> requests.TuningStatus:
        author = self.requester_name(request.author) or self.kernel.identity.name
        for writes_left in reversed(range(_WRITES_MAX)):
            state = (store := await self._read()).state
            if not (store.lease_holder or self._settings.enabled):
                if request.to == "on":
                    raise ConfigError("no running node has self-tuning enabled", hint=_ENABLE)
                if state == requests.TuningState():
                    return self._status_of(store)
            if request.to != "on":
                state.values, state.switches = {}, 0
            if request.to == "reset":
                state.loads = []
            else:
                state.stopped = "" if request.to == "on" else f"{author} has turned it off"
            state.is_changing, state.summary = True, ""
            # Retry after a concurrent write, and raise the conflict of the last attempt.
            with contextlib.suppress(*[Conflict] if writes_left else []):
                await store.write(take_lease=False)
                break
        text = "self-tuning forgets all loads" if request.to == "reset" else f"self-tuning is turned {request.to}"
        self.kernel.journal.write("tuning", "tuning", text, actor=author)
        return self._status_of(store)

    def _store(self) -> TuningStore:
        return TuningStore(self._metadata, self.kernel.identity.node)

    async def _read(self) -> TuningStore:
        store = self._store()
        if self.kernel.identity.cluster_id or self._settings.enabled:  # a status request must not bootstrap consensus
            await store.read()
        return store

    def _status_of(self, store: TuningStore) -> requests.TuningStatus:
        state, decider = store.state, self.kernel.view().members.get(store.lease_holder)
        settings = [
            requests.TunedSetting(key, it.default, state.values.get(key, it.default), it.low, it.high)
            for key, it in KNOBS.items()
        ]
        rest = decider.name if decider else "", settings, state.loads
        if state.stopped:
            return requests.TuningStatus(
                "off", f"Self-tuning is off: {state.stopped}. `fdn tune on` resumes it.", *rest
            )
        if not (store.lease_holder or self._settings.enabled):
            return requests.TuningStatus("off", f"Self-tuning is off: {_ENABLE}.", *rest)
        is_trying = state.is_changing and bool(state.summary)
        return requests.TuningStatus("trying" if is_trying else "watching", state.summary or "Measuring.", *rest)

    async def _follow(self, config: "LiveConfig[Any]") -> None:
        async for snapshot in config.watch():
            self._node.apply(tuned_values(snapshot))

    async def _sample_all(self) -> ClusterActivity:
        result = await self.ask_all(requests.SampleActivity(), timeout_s=max(2.0, self._settings.sample_s))
        nodes = []
        for reply in result.answers.values():
            with contextlib.suppress(msgspec.ValidationError):
                nodes.append(msgspec.convert(reply, requests.NodeActivity))
        return merge_activity(nodes)
