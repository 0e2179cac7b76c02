"""The `fdn.heal.*` requests, and the plan and history that they return."""

from collections.abc import Iterator
from typing import Annotated, Final, Literal

import msgspec

from fdn.parts import Permission
from fdn.services.config.canary_analysis import Samples
from fdn.system_requests.typed import Request, request

__all__ = (
    "ComparedCalls",
    "DisableHealing",
    "EnableHealing",
    "ExecuteHealingAction",
    "GatherEvidence",
    "HealingAction",
    "HealingHistory",
    "HealingPlan",
    "HealingPolicy",
    "HealingStep",
    "NodeFindings",
    "ReadHealingHistory",
    "ReadHealingPlan",
    "ReportFrozen",
)

# In each `@request` below: the name on the wire, the permission that the sender needs, and whether a retry is safe.
_READ: Final = Permission("admin", "heal.read")
_SET: Final = Permission("admin", "heal.set")
_ACT: Final = Permission("admin", "heal.act")
_Text = Annotated[str, msgspec.Meta(max_length=300)]


class ComparedCalls(msgspec.Struct, frozen=True):
    """The calls that an experiment measured on one side: with the remedy, or without it.

    Attributes:
        nodes: The names of the nodes that measured the calls.
        calls: The number of calls.
        bad: The number of calls that failed or were slow.
    """

    nodes: tuple[str, ...] = ()
    calls: int = 0
    bad: int = 0

    def __str__(self) -> str:
        return f"{self.bad} of {self.calls} calls failed or were slow"


class HealingStep(msgspec.Struct, frozen=True, kw_only=True):
    """One application of a remedy.

    Attributes:
        remedy: `restart`, `rollback`, `repair`, `replace`, `eject` or `drift`.
        target: What the remedy acts on, such as `n2`, `orders@n2` or `release 17`.
        action: What the healer does.
        why: The evidence: the sentences and reasons of the problems.
        expect: What should change.
        within_s: The seconds within which it should change.
        undo: What the healer does if nothing changes; empty if the action cannot be undone.
        problems: The ids of the problems that the step answers.
        numbers: The figures of the first problem.
        since: The start of the first problem, in seconds since 1970.
        node: The name of the member that the step is about, if there is one.
        service: The name of the service that the step is about, if there is one.
        path: The configuration path that the step is about, if there is one.
        basis: What the step was planned against: the node's process, or the number of the last release.
        lasts_s: Seconds after which the action ends by itself; 0 for a lasting action.
        obstacle: Why the step must wait; empty if only a disabled remedy would keep it from running.
        enabled: Whether the remedy is enabled.
        ruled_out: The harmless explanations that have failed, each with its measurement.
        work: The user's code that holds the loop of a hung node, if it is known.
        is_stopped: Whether the obstacle is a limit of the healer, or a cause that only an operator can end.
        releases: The releases that `rollback` suspects, newest first. After `helped`, those that it has taken back.
        command: The command line of a step that the healer leaves to an operator; otherwise empty.
    """

    remedy: str
    target: str
    action: str
    why: str
    expect: str
    within_s: float
    undo: str = ""
    problems: tuple[str, ...] = ()
    numbers: dict[str, float] = {}
    since: float = 0.0
    node: str = ""
    service: str = ""
    path: str = ""
    basis: str = ""
    lasts_s: float = 0.0
    obstacle: str = ""
    enabled: bool = False
    ruled_out: tuple[str, ...] = ()
    work: str = ""
    is_stopped: bool = False
    releases: tuple[int, ...] = ()
    command: str = ""


class HealingAction(HealingStep, frozen=True, kw_only=True):
    """A step that the healer has taken, or would have taken if the remedy had been `enabled`.

    Attributes:
        number: Counts the cluster's actions.
        at: The start, in seconds since 1970.
        by: The name of the member that decided.
        outcome: For an enabled remedy `running`, `undoing`, `helped`, `undone`, `failed` or `stopped`. For a disabled
            remedy `watching`, `right` or `needless`.
        result: The evidence for the outcome.
        ended_at: The time of the outcome, in seconds since 1970; 0 before it.
        revised_at: The time at which later evidence has cancelled `helped` or `right`; otherwise 0.
        with_remedy: The calls that the experiment of `rollback` or `eject` has measured with the remedy.
        without_remedy: The calls that the experiment has measured without the remedy.
        recoveries: How often the experiment has seen the calls recover with the remedy.
    """

    number: int
    at: float
    by: str
    outcome: Literal["running", "undoing", "helped", "undone", "failed", "stopped", "watching", "right", "needless"]
    result: str = ""
    ended_at: float = 0.0
    revised_at: float = 0.0
    with_remedy: ComparedCalls | None = None
    without_remedy: ComparedCalls | None = None
    recoveries: int = 0


class HealingPolicy(msgspec.Struct, frozen=True):
    """The operators' choices for healing.

    Attributes:
        enabled: The remedies that the healer carries out.
        watching: Whether the healer runs. It then also records what the other remedies would have done.
        by: The operator who made the last change.
        why: That operator's reason.
    """

    enabled: tuple[str, ...] = ()
    watching: bool = False
    by: str = ""
    why: str = ""


class HealingPlan(msgspec.Struct, frozen=True):
    """The healer's next steps. It iterates over its steps, and is false if there is none.

    Attributes:
        steps: The most urgent first.
        policy: The enabled remedies.
        running: The action whose effect the healer is checking.
        stopped: Why the healer begins no action at all; empty if it may.
        budget_left: The lowest of the `budgets`.
        healer: The name of the member that decides; empty without one.
        budgets: For each remedy, the number of actions that its budget still allows.
    """

    steps: list[HealingStep] = []
    policy: HealingPolicy = HealingPolicy()
    running: HealingAction | None = None
    stopped: str = ""
    budget_left: int = 0
    healer: str = ""
    budgets: dict[str, int] = {}

    @property
    def budget_text(self) -> str:
        """The budgets in words, such as `10 more actions of each remedy, but 6 of eject`."""
        most = max(self.budgets.values(), default=self.budget_left)
        fewer = ", ".join(f"{left} of {kind}" for kind, left in self.budgets.items() if left < most)
        return f"{most} more actions{' of each remedy' * bool(self.budgets)}{', but ' * bool(fewer)}{fewer}"

    def __iter__(self) -> Iterator[HealingStep]:
        return iter(self.steps)

    def __len__(self) -> int:
        return len(self.steps)


class HealingHistory(msgspec.Struct, frozen=True):
    """The healer's record. It iterates over its actions.

    Attributes:
        actions: The newest first.
        summary: One sentence, such as `would have acted 3 times, rightly twice`.
        remedies: That sentence for each remedy with a record.
    """

    actions: list[HealingAction] = []
    summary: str = ""
    remedies: dict[str, str] = {}

    def __iter__(self) -> Iterator[HealingAction]:
        return iter(self.actions)

    def __len__(self) -> int:
        return len(self.actions)


class NodeFindings(msgspec.Struct, frozen=True):
    """A member's reply to `fdn.heal.examine`.

    Attributes:
        work: The user code that blocks the event loop of a wedged node.
        may_be_long: Whether no caller waits for that work.
        reads: For each service, the requested configuration paths that it has read.
        callers: For each requested service, the member's services that have called it.
        calls: The requested services' call counters since `process` started, by `in SERVICE` and `out SERVICE`.
        process: The id of the member's current process.
        handled: For each requested service, the calls that `process` has handled. Every error counts as a bad call,
            even one that is the caller's fault.
    """

    work: str = ""
    may_be_long: bool = False
    reads: dict[str, list[str]] = {}
    callers: dict[str, list[str]] = {}
    calls: Samples = {}
    process: str = ""
    handled: dict[str, ComparedCalls] = {}


@request("fdn.heal.examine", _READ, "read")
class GatherEvidence(Request[NodeFindings]):
    """Requests a member's `NodeFindings`: what blocks its loop, and which services call `services` or read `paths`.

    The member then keeps tracking reads of `paths` for 10 s.
    """

    paths: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=200)] = ()
    services: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=200)] = ()


@request("fdn.heal.plan", _READ, "idempotent")
class ReadHealingPlan(Request[HealingPlan]):
    """Requests the plan. With `watch`, the dry run starts if no policy is stored yet."""

    watch: bool = False


@request("fdn.heal.history", _READ, "idempotent")
class ReadHealingHistory(Request[HealingHistory]):
    """Requests the newest actions of `kinds`, or of all remedies.

    With `watch`, the dry run starts if no policy is stored yet.
    """

    kinds: tuple[_Text, ...] = ()
    limit: Annotated[int, msgspec.Meta(ge=1)] = 50
    watch: bool = False


@request("fdn.heal.enable", _SET, "never", audited=True)
class EnableHealing(Request[HealingPolicy]):
    """Enables remedies, and starts the healer. Without `kinds`, it starts only the dry run."""

    kinds: tuple[_Text, ...] = ()
    by: _Text = ""
    why: _Text = ""


@request("fdn.heal.disable", _SET, "never", audited=True)
class DisableHealing(Request[HealingPolicy]):
    """Disables remedies. Without `kinds`, it disables all of them and stops the healer."""

    kinds: tuple[_Text, ...] = ()
    by: _Text = ""
    why: _Text = ""


@request("fdn.heal.act", _ACT, "never", audited=True)
class ExecuteHealingAction(Request[None]):
    """The healer's request to execute an action. The receiver reads the action from the store.

    Attributes:
        number: The action's number.
        healer: The sender's node id. The receiver refuses unless this node holds the lease.
        undo: Whether to undo the action.
        pause: Whether to switch the remedy off for one span of its experiment.
    """

    number: int = 0
    healer: str = ""
    undo: bool = False
    pause: bool = False


@request("fdn.heal.frozen", _ACT, "never")
class ReportFrozen(Request[bool]):
    """A supervisor's report that its child has sent no heartbeat. The reply says whether to kill the child.

    Attributes:
        is_starting: Whether the child has ended, and the supervisor is starting it again.
    """

    name: _Text = ""
    process: _Text = ""
    silent_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    is_starting: bool = False
