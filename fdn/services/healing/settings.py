"""The `healing` section of the settings."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar, Final

from fdn.errors import BadRequest, ConfigError
from fdn.settings.fields import Seconds, duration, within

__all__ = ("REMEDY_KINDS", "HealingSettings", "remedy_kinds")

# Most urgent first.
REMEDY_KINDS: Final = ("restart", "rollback", "repair", "replace", "eject", "drift")


def remedy_kinds(typed: Iterable[str]) -> tuple[str, ...]:
    """Return the remedies that an operator has named. `all` names every remedy.

    Raises:
        BadRequest: A word names no remedy.
    """
    words = {word for text in typed for word in re.split(r"[\s,;]+", text.lower()) if word}
    for word in sorted(words - {"all", *REMEDY_KINDS}):
        import difflib  # imported late, because only an error needs it

        near = difflib.get_close_matches(word, REMEDY_KINDS, n=1)
        hint = f'did you mean "{near[0]}"? ' if near else ""
        raise BadRequest(f'no remedy is named "{word[:40]}"', hint=f"{hint}there are {', '.join(REMEDY_KINDS)} and all")
    return tuple(kind for kind in REMEDY_KINDS if kind in words or "all" in words)


@dataclass(frozen=True, slots=True, kw_only=True)
class HealingSettings:
    """`healing`: the limits of the healer. Give the same section to every node."""

    KEY: ClassVar[str] = "healing"

    # Remedies that a new cluster begins with, or "all". `fdn heal enable` and `fdn heal disable` overrule this list.
    enable: tuple[str, ...] = ()
    # Seconds between two checks of the list of problems.
    interval_s: Seconds = duration(2.0, 0.1, 60.0)
    # Number of actions that each remedy may begin within `window_s`.
    actions_max: int = within(10, 0, 200)
    # Seconds for which an action counts against the budget, and as a repeat.
    window_s: Seconds = duration(3600.0, 1.0, 7 * 86_400.0)
    # Number of past actions that the history keeps, plus half as many dry runs. Actions within `window_s` always stay.
    history_max: int = within(200, 2, 200)
    # Seconds before a remedy is repeated on the same target. Each repeat within `window_s` multiplies the pause.
    pause_s: Seconds = duration(30.0, 0.0, 86_400.0)
    # Share of the members that may be dead or hung before the healer stops. One such member never stops it.
    ill_share_max: float = within(0.34, 0.0, 1.0)
    # Seconds within which an action must show its effect. In an experiment, the longest span between two switches.
    check_s: Seconds = duration(60.0, 1.0, 86_400.0)
    # Seconds after `rollback` or `eject` from which calls must be good, not counting the time of calls in flight.
    effect_s: Seconds = duration(5.0, 1.0, 86_400.0)
    # Seconds after an action within which a return of its fault cancels "helped". It does not apply to `rollback`.
    relapse_s: Seconds = duration(300.0, 0.0, 86_400.0)
    # Seconds for which a problem must outlast a remedy that is not enabled, so that the remedy counts as right.
    right_after_s: Seconds = duration(15.0, 1.0, 86_400.0)
    # Seconds for which `eject` first takes an instance out of service. Each repeat doubles it, up to 16 times.
    eject_s: Seconds = duration(60.0, 15.0, 86_400.0)
    # Seconds for which a node must be dead before `replace` gives its votes and replicas to other members.
    replace_after_s: Seconds = duration(10.0, 1.0, 86_400.0)
    # Seconds after a release within which `rollback` suspects it of a regression.
    blame_s: Seconds = duration(120.0, 1.0, 86_400.0)
    # Seconds before a leak reaches its limit, from which `restart` acts on the forecast.
    leak_lead_s: Seconds = duration(900.0, 0.0, 86_400.0)
    # Share of the limit that a leak must pass before `restart` acts. A cache or a pool that stops below it is safe.
    leak_share: float = within(0.9, 0.0, 1.0)
    # Seconds for which a task, a timer or a durable event may keep its node wedged before `restart` acts.
    long_work_s: Seconds = duration(20.0, 0.0, 86_400.0)
    # Seconds for which a value must differ before `drift` corrects it.
    drift_after_s: Seconds = duration(15.0, 0.0, 7 * 86_400.0)

    def __post_init__(self) -> None:
        if isinstance(self.enable, str):
            object.__setattr__(self, "enable", (self.enable,))
        try:
            remedy_kinds(self.enable)
        except BadRequest as error:
            raise ConfigError(f"healing.enable: {error.message}", hint=error.hint) from None
