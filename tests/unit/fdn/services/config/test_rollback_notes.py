import pytest

from fdn.services.config.config_rollback import tuner_notes
from fdn.services.config.model import Authorship, ConfigHead, StoredRelease, ValueChange
from fdn.testing import virtual


@pytest.mark.parametrize(
    ("path", "age_s", "is_noted"),
    [("fdn_tuning.tasks_slots", 10, True), ("fdn_tuning.tasks_slots", 4000, False), ("shop.fee", 10, False)],
)
@virtual
async def test_a_rollback_names_the_tuners_trial_that_is_already_reverted(path, age_s, is_noted):
    by = Authorship("n1", "self-tuning tries a value")
    trial = StoredRelease(number=2, parent=1, by=by, changes=(ValueChange(path, after=512),), state="reverted")

    async def read(number):
        return {2: trial}[number]

    notes = await tuner_notes(ConfigHead(last=2, stable=StoredRelease(number=1)), read, age_s)
    assert ["to restore it, run `fdn config rollback 1`" in it for it in notes] == [True] * is_noted
