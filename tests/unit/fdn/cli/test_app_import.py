"""`fdn run` applies or names the setup that an app's import makes."""

import logging
import logging.config
import os
import re
import sys
from pathlib import Path

import pytest

from fdn.cli.app_import import importing_apps
from fdn.errors import ConfigError
from fdn.hosting.node_main import _configure_logging
from fdn.settings import LogSettings, config_file


@pytest.fixture
def importing(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(config_file, "DEFAULT_FILES", ())
    monkeypatch.setattr(logging.root, "handlers", [])
    levels = {it: it.level for it in map(logging.getLogger, ("", "fdn"))}
    yield lambda **variables: importing_apps(["imported_shop.app:app"], config_file.load(env=variables))
    for handler in logging.root.handlers:
        if isinstance(handler, logging.FileHandler) and handler.baseFilename.startswith(str(tmp_path)):
            handler.close()
    logging.captureWarnings(False)
    for logger, level in levels.items():
        logger.setLevel(level)


class Console(logging.Handler):
    def emit(self, record):
        print("console", record.getMessage().split()[0], file=sys.stderr)


def alarm():
    handler = Console(logging.CRITICAL)
    handler.setFormatter(logging.Formatter())
    return handler


def configure_by_dict():
    handlers = {"only": {"()": Console}}
    root = {"handlers": ["only"]}
    logging.config.dictConfig({"version": 1, "disable_existing_loggers": False, "handlers": handlers, "root": root})


OF_FDN = r"\S+Z \[info +\] {} \S+ +\[imported_shop\]"
AS_JSON = r'\{{"event": "{} .*\}}'


@pytest.mark.parametrize(
    ("set_up", "variables", "line"),
    [
        (lambda: None, {}, OF_FDN),
        (lambda: None, {"FDN_LOG_FORMAT": "json"}, AS_JSON),
        (lambda: logging.debug("this calls basicConfig"), {}, OF_FDN),  # noqa: LOG015
        (lambda: logging.basicConfig(level="INFO"), {}, OF_FDN),
        (lambda: logging.basicConfig(format="own %(message)s"), {}, r"own {} \S+"),
        (lambda: logging.basicConfig(format="own %(message)s", force=True), {}, r"own {} \S+"),
        (lambda: logging.basicConfig(format="own %(message)s"), {"FDN_LOG_FORMAT": "json"}, AS_JSON),
        (lambda: logging.basicConfig(stream=sys.stdout), {"FDN_LOG_FORMAT": "json"}, AS_JSON),
        (lambda: logging.basicConfig(filename="app.log"), {}, OF_FDN),
        (lambda: logging.basicConfig(handlers=[Console()]), {}, "console {}"),
        (lambda: logging.root.addHandler(logging.NullHandler()), {}, OF_FDN),
        (lambda: logging.root.addHandler(alarm()), {}, OF_FDN),
        (lambda: logging.root.handlers or logging.root.addHandler(Console()), {}, OF_FDN),
        (lambda: logging.root.hasHandlers() or logging.root.addHandler(Console()), {}, OF_FDN),
        (lambda: setattr(logging.root, "handlers", [Console()]), {}, "console {}"),
        (configure_by_dict, {}, "console {}"),
    ],
)
def test_each_line_comes_once_and_redacted_during_and_after_the_import(importing, capsys, set_up, variables, line):
    log = logging.getLogger("imported_shop")
    with importing(**variables):
        set_up()
        log.info("during postgres://ann:hunter2@db")
    log.info("after postgres://ann:hunter2@db")
    text = "".join(capsys.readouterr())
    assert re.fullmatch(f"{line.format('during')}\n{line.format('after')}\n", text)
    assert "hunter2" not in text
    assert type(logging.root.handlers) is list


@pytest.mark.parametrize("options", [None, {}, {"filename": "app.log"}])
def test_a_filter_on_the_existing_handlers_holds(importing, capsys, options):
    with importing():
        for handler in logging.root.handlers:
            handler.addFilter(lambda record: "card" not in record.msg)
        if options is not None:
            logging.basicConfig(**options)
    for line in ("card 4111", "paid"):
        logging.getLogger("imported_shop").warning(line)
    for text in [capsys.readouterr().err, *(it.read_text() for it in Path().glob("app.log"))]:
        assert re.findall("4111|paid", text) == ["paid"]


def test_dict_config_does_not_disable_the_logger_that_fdn_has_made_for_the_app(importing, monkeypatch):
    monkeypatch.setattr(logging.root.manager, "loggerDict", {})  # spares the loggers of other tests
    with importing():
        logging.config.dictConfig({"version": 1})
    assert logging.getLogger("imported_shop").isEnabledFor(logging.INFO)


def test_a_field_with_a_secret_is_redacted(importing, capsys):
    with importing():
        fields = {"password": "my hunter2", "db": {"url": "postgres://ann:hunter2@db"}, "key": "orders/1"}
        logging.getLogger("imported_shop").info("login", extra=fields)
    assert re.findall("hunter2|orders/1", capsys.readouterr().err) == ["orders/1"]


@pytest.mark.parametrize("options", [{}, {"format": "own %(message)s"}, {"filename": "app.log"}])
def test_app_run_redacts_the_handler_of_basic_config(importing, capsys, options):
    logging.root.handlers.clear()
    logging.basicConfig(**options)
    _configure_logging(LogSettings())
    logging.getLogger("imported_shop").warning("postgres://ann:hunter2@db")
    text = capsys.readouterr().err + "".join(it.read_text() for it in Path().glob("app.log"))
    assert re.findall("hunter2|postgres", text) == ["postgres"]


def test_a_file_of_basic_config_gets_the_later_lines_and_the_earlier_ones_are_not_lost(importing, capsys, monkeypatch):
    library, private = logging.getLogger("imported_library"), logging.getLogger("imported_library.private")
    monkeypatch.setattr(library, "handlers", [logging.NullHandler()])
    monkeypatch.setattr(private, "handlers", [logging.NullHandler()])
    monkeypatch.setattr(private, "propagate", False)
    with importing():
        library.warning("earlier")
        private.warning("private")
        logging.basicConfig(filename="app.log", format="%(message)s")
    library.warning("later")
    assert re.findall("earlier|private|later", capsys.readouterr().err) == ["earlier", "later"]
    assert Path("app.log").read_text() == "later\n"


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
