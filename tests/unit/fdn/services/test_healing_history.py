from fdn.services.healing.healing_store import kept_actions
from fdn.services.healing.requests import HealingAction
from fdn.services.healing.settings import HealingSettings


def action(number, at, *, enabled=True, is_open=False):
    step = {"remedy": "eject", "target": "n1", "action": "", "why": "", "expect": "", "within_s": 1.0}
    ended_at = 0.0 if is_open else at + 1
    return HealingAction(**step, enabled=enabled, number=number, at=at, by="n1", outcome="helped", ended_at=ended_at)


def kept(actions):
    return [it.number for it in kept_actions(actions, HealingSettings(history_max=2, window_s=100.0))]


def test_the_history_keeps_its_newest_actions():
    assert kept([action(number, 1000 * number) for number in range(1, 6)]) == [4, 5]
    assert kept([action(number, 1000 * number, enabled=False) for number in range(1, 6)]) == [5]


def test_a_short_history_does_not_refill_the_budget_or_drop_an_open_action():
    assert kept([action(1, 0), *(action(number, 1000 + number) for number in range(2, 7))]) == [2, 3, 4, 5, 6]
    assert kept([action(number, number, enabled=False, is_open=number == 1) for number in range(1, 5)]) == [1, 4]
