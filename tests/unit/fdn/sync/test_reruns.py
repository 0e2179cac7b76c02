import pytest

from fdn.sync.reruns import call_with_retries


def test_the_error_of_the_last_try_is_raised(monkeypatch):
    monkeypatch.setattr("fdn.sync.reruns.rerun_pauses", lambda retries: [0] * retries)
    with pytest.raises(KeyError, match="3"):
        call_with_retries({}.pop, 1, 2, lambda attempt: attempt + 1)
