"""Restarts this node on request. The part runs on the control plane, so it also ends a node whose loop is blocked."""

import asyncio
import logging
from typing import Final

from fdn.errors import Conflict
from fdn.hosting.restarts import RESTARTERS, SUPERVISED
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.membership.view import NodeState
from fdn.runtime.parts.part import Part
from fdn.services.upgrade.requests import CheckRestart, RestartNode, RestartOutlook

__all__ = ("RestartPart",)

_log = logging.getLogger(__name__)
_RISKS_TIMEOUT_S: Final = 2.0  # the wait for the user's loop to report the risks of a stop
_REPLY_S: Final = 0.3  # the time to send the reply and the journal entry
_EXIT_S: Final = 5.0  # the time for the interpreter to exit after the node has stopped
_TEXT_MAX: Final = 200
_SEEDS_MAX: Final = 5


class RestartPart(Part):
    """Serves `fdn.restart.*`: shuts the node down gracefully, and has its process started again."""

    @responds_to(CheckRestart)
    async def check(self, request: CheckRestart) -> RestartOutlook:
        kernel, restarter = self.kernel, RESTARTERS.get(self.kernel.node)
        me = kernel.control.view().members[kernel.identity.node]
        risks = await kernel.parts.risks_of_stop("control")
        if not (is_blocked := me.state is NodeState.WEDGED):
            try:
                async with asyncio.timeout(_RISKS_TIMEOUT_S):
                    risks += await kernel.parts.risks_of_stop("data")
            except TimeoutError:
                is_blocked = True
                risks.append("an unknown part of its streams and tasks, because its event loop does not answer")
        return RestartOutlook(restarter.method if restarter else "", tuple(risks), is_blocked, me.generation)

    @responds_to(RestartNode)
    async def restart(self, request: RestartNode) -> RestartOutlook:
        kernel, name, restarter = self.kernel, self.kernel.identity.name, RESTARTERS.get(self.kernel.node)
        if restarter is None or not restarter.method:
            raise Conflict(
                f"node {name} cannot restart: nothing would start it again",
                hint=f"start it with `fdn run`, or with `App.run` under a supervisor and {SUPERVISED}=1",
            )
        outlook = await self.check(CheckRestart())
        if restarter.is_wanted:
            return outlook
        if outlook.risks and not request.force:
            raise Conflict(
                f"node {name} is not safe to stop: it stops with {'; '.join(outlook.risks)}",
                hint="start the missing members first, or accept the interruption with --force",
            )
        why, settings = request.why[:_TEXT_MAX], kernel.settings
        _log.warning("node %s restarts%s", name, why and f": {why}")
        actor = self.requester_name(request.by[:_TEXT_MAX])
        kernel.journal.write("member", name, f"{name} restarts", cause=why, actor=actor, event="restarts")
        others = [it for it in kernel.control.view().members.values() if it.reachable and not it.me]
        limit_s = _REPLY_S if outlook.is_blocked else settings.drain_timeout_s + 2 * settings.stop_timeout_s + _EXIT_S
        restarter.begin(limit_s, [it.endpoints["coordination"] for it in others[:_SEEDS_MAX]])
        await kernel.control.send_request(kernel.identity.node, "fdn.node.leave", None, _REPLY_S)
        # Announce the departure, or the end of the process would count as a crash against its tasks.
        if outlook.is_blocked:
            kernel.control.leave("restart")
        return outlook
