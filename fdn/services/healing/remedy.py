"""The base class of the remedies."""

import abc
import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final

from fdn.errors import Error
from fdn.runtime.parts.trends import rough_duration
from fdn.services.config.model import HEALER
from fdn.services.healing.explanations import Explanation
from fdn.services.healing.planning import Situation
from fdn.services.healing.requests import GatherEvidence, HealingAction, HealingStep, NodeFindings
from fdn.services.healing.settings import HealingSettings
from fdn.system_requests.typed import A, Request
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("AUTHOR", "Remedy")

AUTHOR: Final = HEALER
_REQUEST_TIMEOUT_S: Final = 4.0
_CALLS_TIMEOUT_S: Final = 1.5
_PROBLEMS_MAX: Final = 20
_EVIDENCE_MAX: Final = 3
_WHY_MAX: Final = 700
_FACT_MAX: Final = 250


class Remedy(abc.ABC):
    """One way to fix a kind of problem. All methods run on the control plane's loop.

    The healer calls `propose_steps`, `executors`, `obsolete`, `has_helped`, `relapse` and `was_done`. Each executing
    node first checks that the action is current and that its sender has the lease, and then calls `act` or `undo`.

    A new healer sends its predecessor's request again, so `act` and `undo` must be idempotent.
    """

    KIND: ClassVar[str]
    RELAPSE: ClassVar[str] = "the fault returned"  # begins the result of an action that `relapse` has revised

    def __init__(self, kernel: "Kernel", settings: HealingSettings) -> None:
        self.kernel = kernel
        self.settings = settings

    @abc.abstractmethod
    async def propose_steps(self, situation: Situation) -> list[HealingStep]:
        """Return a step for each target whose problems call for this remedy. A step that must wait has an obstacle."""

    def executors(self, action: HealingAction, situation: Situation) -> list[str]:
        """Return the names of the members that execute the action."""
        return [action.node]

    @abc.abstractmethod
    async def act(self, action: HealingAction) -> None:
        """Carry the action out on this node."""

    def obsolete(self, action: HealingAction, situation: Situation) -> str:
        """Return a description of the event that has removed the action's cause, or an empty string.

        An action that became obsolete is stopped, and does not count as having helped.
        """
        return ""

    def has_helped(self, action: HealingAction, situation: Situation) -> bool:
        """Return whether the action has helped."""
        return action.node not in situation.missing and situation.problems.keys().isdisjoint(action.problems)

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        """Return a sentence that shows that the fault is back after the action seemed to help, or an empty string."""
        return next((situation.problems[key].sentence for key in action.problems if key in situation.problems), "")

    def was_done(self, action: HealingAction, situation: Situation) -> bool | None:
        """Return whether an operator or a crash has done what the dry run only recorded; None if unknowable."""
        return None

    async def undo(self, action: HealingAction) -> None:
        """Undo the action on this node. It is called only for a step whose `undo` text is set."""
        raise NotImplementedError

    def on_disabled(self) -> None:  # noqa: B027
        """End this remedy's lasting effects on this node. Called when it is disabled, and when the node stops."""

    def on_view(self) -> None:  # noqa: B027
        """Adapt this remedy's lasting effects on this node to a changed view. It needs no healer and no majority."""

    # -- for subclasses

    def step(
        self,
        problems: Sequence[Problem],
        situation: Situation,
        after_s: float,
        explanations: Sequence[Explanation],
        **fields: Any,
    ) -> HealingStep:
        """Return a step whose evidence is `problems`.

        The step has an obstacle until the first problem has lasted for `after_s` and all `explanations` are ruled out.
        """
        first = problems[0]
        why = "; ".join(it.sentence + f" ({it.reason})" * bool(it.reason) for it in problems[:_EVIDENCE_MAX])
        if unresolved := sorted((it for it in explanations if not it.is_ruled_out), key=lambda it: not it.is_final):
            if unresolved[0].is_final or not fields.get("obstacle"):
                fields["obstacle"] = f"it may be {unresolved[0].cause}: {unresolved[0].fact}"
                fields["is_stopped"] = unresolved[0].is_final
        elif not fields.get("obstacle") and situation.now - first.since < after_s:
            fields["obstacle"] = f"the problem must last for {rough_duration(after_s)}"
        return HealingStep(
            remedy=self.KIND,
            why=why[:_WHY_MAX],
            problems=tuple(it.id for it in problems[:_PROBLEMS_MAX]),
            since=first.since,
            ruled_out=tuple(f"{it.cause}: {it.fact}"[:_FACT_MAX] for it in explanations if it.is_ruled_out),
            **{"within_s": self.settings.check_s, "numbers": first.numbers, **fields},
        )

    async def examine(self, node: str, paths: Sequence[str] = (), services: Sequence[str] = ()) -> NodeFindings:
        """Return the findings of the member with the id `node`; empty findings if it does not reply."""
        with contextlib.suppress(Error):
            return await self.send_request(
                GatherEvidence(tuple(paths), tuple(services)),
                node,
                _CALLS_TIMEOUT_S if services else _REQUEST_TIMEOUT_S,
            )
        return NodeFindings()

    async def send_request(self, request: Request[A], node: str = "", timeout_s: float = _REQUEST_TIMEOUT_S) -> A:
        """Send a request to the member with the id `node`, or to this node."""
        control, node = self.kernel.control, node or self.kernel.identity.node
        return request.read_reply(await control.send_request(node, request.NAME, request.to_payload(), timeout_s))
