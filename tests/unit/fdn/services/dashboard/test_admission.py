from unittest import mock

import pytest

from fdn.errors import ConfigError
from fdn.services.dashboard.authentication import DashboardAuthenticator
from fdn.services.dashboard.settings import DashboardSettings

TOKEN = "t" * 20


@pytest.mark.parametrize(("listen", "has_keys"), [("0.0.0.0:1", False), ("*:1", False), ("127.0.0.1:1", True)])
def test_tokens_are_required_beyond_loopback_and_with_keys(listen, has_keys):
    with pytest.raises(ConfigError, match="tokens_file"):
        DashboardAuthenticator.of(DashboardSettings(listen), has_keys=has_keys, may_generate=False)
    assert not DashboardAuthenticator.of(DashboardSettings(listen), has_keys=has_keys, may_generate=True).find(
        "token", ""
    )


@pytest.mark.parametrize("text", ["", "reader a short", f"admin a {TOKEN}", f"reader a {TOKEN}\noperator b {TOKEN}"])
def test_an_invalid_file_admits_no_client_and_its_tokens_stay_secret(tmp_path, caplog, text):
    file = tmp_path / "tokens"
    file.write_text(f"\ufeff# team\r\nreader ann {TOKEN} # on call\r\n", encoding="utf-8")
    admission = DashboardAuthenticator(path=str(file))
    assert admission.find("token", TOKEN).name == "ann"
    file.write_text(text)
    assert admission.find("token", TOKEN) is None
    assert str(file) in caplog.text
    assert TOKEN not in caplog.text


def test_a_failed_read_of_the_tokens_is_repeated(tmp_path):
    file = tmp_path / "tokens"
    file.write_text(f"reader ann {'a' * 20}\n")
    authenticator = DashboardAuthenticator(path=str(file))
    file.write_text(f"reader ann {'b' * 30}\n")
    with mock.patch("fdn.services.dashboard.authentication.read_text", side_effect=OSError("too many open files")):
        assert authenticator.find("token", "b" * 30) is None
    assert authenticator.find("token", "b" * 30).name == "ann"
