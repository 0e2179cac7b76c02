"""`node.tuning` and `client.tuning`: read the state of self-tuning, and stop, resume or reset it."""

from fdn.services.tuning.requests import GetTuning, SwitchTuning, TuningStatus
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port

__all__ = ("SelfTuning",)


class SelfTuning(Handle):
    """The cluster's self-tuning. The setting `tuning.enabled` selects the nodes that take part."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def status(self) -> TuningStatus:
        """Return the tuned values, the known kinds of load, and each attempt with its evidence."""
        return await self._port.send_request(GetTuning())

    async def off(self) -> TuningStatus:
        """Stop self-tuning. The nodes return to the defaults within seconds, and the known loads are kept."""
        return await self._port.send_request(SwitchTuning("off"))

    async def on(self) -> TuningStatus:
        """Resume self-tuning.

        Raises:
            ConfigError: No running node has `tuning.enabled`.
        """
        return await self._port.send_request(SwitchTuning("on"))

    async def reset(self) -> TuningStatus:
        """Forget all loads, and start again from the defaults."""
        return await self._port.send_request(SwitchTuning("reset"))
