"""The settings about warnings. `testing/test_fidelity.py` covers the warning itself."""

import pytest

import fdn
from fdn.settings.config_file import load
from fdn.testing import Cluster, ProcessCluster, follow_project, virtual

ADDRESS = "tcp://127.0.0.1:1"  # a client dials only at its first request


@pytest.mark.parametrize("make", [fdn.Node, lambda **options: fdn.Client(ADDRESS, **options)])
@pytest.mark.parametrize("options", [{"warnings_off": True}, {"strict": "maybe"}])
def test_a_misspelt_setting_is_named(make, options):
    with pytest.raises(fdn.ConfigError, match=next(iter(options))):
        make(**options)


@virtual
async def test_tests_follow_a_projects_settings_also_with_the_id_of_a_deleted_warning(tmp_path, monkeypatch, request):
    request.addfinalizer(lambda: follow_project(None))
    monkeypatch.delenv("FDN_STRICT", raising=False)
    (tmp_path / "fdn.toml").write_text('strict = true\nwarnings_off = ["Real-Time-In-Test", "txn_always_true"]')
    follow_project(tmp_path / "fdn.toml")
    async with Cluster(1) as cluster:
        with ProcessCluster() as processes:
            for settings in (cluster[0].settings, load(env=processes.environment, files=[]).settings):
                assert (settings.strict, settings.warnings_off) == (True, ("real_time_in_test", "txn_always_true"))


def test_a_notice_of_an_older_members_warning_fails_no_check():
    assert not fdn.ProblemList([fdn.Problem(kind="code_warning", level="notice", sentence="a mistake")])
