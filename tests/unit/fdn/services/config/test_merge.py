import pytest

from fdn.keys.sealed_secrets import seal
from fdn.services.config.merge import merge
from fdn.services.config.model import (
    Authorship,
)


@pytest.mark.parametrize(
    ("policy", "kept"),
    [
        ("latest", {"a": 0, "b": 2, "c": 2}),
        ("majority", {"a": 1, "b": 0, "c": 1, "d": 0}),
        ("structural", {"a": 1, "b": 2, "c": 2}),
    ],
)
def test_policies(policy, kept):
    base, early, late = dict.fromkeys("abcd", 0), Authorship(at=1, reached=3), Authorship(at=2, reached=2)
    one, other = base | {"a": 1, "c": 1}, {"a": 0, "b": 2, "c": 2}
    assert merge(base, one, other, policy, early, late) == merge(base, other, one, policy, late, early) == kept
    assert merge(seal(base), seal(one), seal(other), policy, early, late) == seal(kept)
