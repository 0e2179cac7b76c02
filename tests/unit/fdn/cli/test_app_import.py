"""`fdn run` applies or names the setup that an app's import makes."""

import logging
import os

import pytest

from fdn.cli.app_import import importing_apps
from fdn.errors import ConfigError
from fdn.settings import config_file


@pytest.fixture
def importing(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(config_file, "DEFAULT_FILES", ())
    monkeypatch.setattr(logging.root, "handlers", [logging.NullHandler()])
    level = logging.root.level
    logging.root.setLevel(logging.WARNING)
    yield lambda **variables: importing_apps(["imported_shop.app:app"], config_file.load(env=variables))
    logging.root.setLevel(level)


def test_an_ignored_basic_config_is_named(importing, capsys):
    with importing():
        logging.basicConfig()
        assert not capsys.readouterr().err
        logging.basicConfig(filename="app.log")
    assert "basicConfig(filename=...) has no effect" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("root", "variables", "expected"),
    [("DEBUG", {}, "DEBUG"), ("ERROR", {}, "INFO"), ("DEBUG", {"FDN_LOG_LEVEL": "error"}, "ERROR")],
)
def test_a_lower_root_level_applies_unless_the_operator_has_set_one(importing, root, variables, expected):
    with importing(**variables):
        logging.root.setLevel(root)
    assert logging.getLevelName(logging.getLogger("imported_shop").getEffectiveLevel()) == expected


def test_a_setting_that_the_import_puts_into_the_environment_is_refused(importing, monkeypatch):
    monkeypatch.setattr(os, "environ", {"FDN_NAME": "n1"})
    with importing(FDN_JOIN="h:1"):
        os.environ.update(FDN_NAME="n1", FDN_CLUSTER="fdn", FDN_JOIN="h:1", FDN_OF_THE_APP="1")  # these change nothing
    with pytest.raises(ConfigError, match="has set FDN_ENVIRONMENT, FDN_KEY_FILE after"), importing():
        os.environ.update(FDN_KEY_FILE="n1.key", FDN_ENVIRONMENT="prod")
