"""The door for chores: its verbs, and what it does about `.venv`."""

import ast
import configparser
import dataclasses
import io
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tools import door, environment, progress
from tools.environment import Plan, Stamp
from tools.testing import checks

ROOT = Path(__file__).parents[2]

WANTED = Stamp(root="/somewhere/fdn", python="3.11.7", digest="new", extras=("dev",), ready=True)


def test_usage_names_every_command(capsys: pytest.CaptureFixture[str]):
    assert door.main(["--help"]) == 0
    out = capsys.readouterr().out
    assert [line.split()[0] for line in out.splitlines() if line.startswith("  ")] == list(door.VERBS)


def test_a_missing_command_is_a_usage_error(capsys: pytest.CaptureFixture[str]):
    assert door.main([]) == 2
    assert "usage:" in capsys.readouterr().err


def test_an_unknown_command_lists_the_known_commands(capsys: pytest.CaptureFixture[str]):
    assert door.main(["tset"]) == 2
    error = capsys.readouterr().err
    assert "no verb 'tset'" in error
    assert all(name in error for name in door.VERBS)


@pytest.mark.parametrize("verb", door.VERBS)
def test_help_in_a_fresh_clone_installs_nothing(verb, checkout, monkeypatch, capsys):
    monkeypatch.setattr(door, "ROOT", checkout)
    assert door.main([verb, "--help"]) == 0
    assert capsys.readouterr().out.startswith(f"usage: python3 -m tools {verb}")
    assert not (checkout / ".venv").exists()


def test_starts_from_anywhere(tmp_path: Path):
    done = subprocess.run(
        [sys.executable, ROOT / "tools", "--help"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, door.usage() + "\n"), done.stderr


def test_entry_is_readable_by_an_old_python():
    # It has to be parsed before it can say which Python it wants.
    ast.parse((ROOT / "tools" / "__main__.py").read_text(encoding="utf-8"), feature_version=(3, 6))


def test_the_entry_script_needs_only_the_standard_library():
    code = "import sys, tools.door; print(*{name.partition('.')[0] for name in sys.modules})"
    loaded = subprocess.check_output([sys.executable, "-S", "-c", code], cwd=ROOT, text=True, timeout=50)
    assert {*loaded.split()} - sys.stdlib_module_names == {"__main__", "tools"}


@pytest.mark.parametrize(
    ("held", "exists", "works", "expected"),
    [
        (None, False, False, Plan.MAKE),
        (WANTED, True, True, Plan.KEEP),
        (dataclasses.replace(WANTED, extras=("dev", "http")), True, True, Plan.KEEP),
        (dataclasses.replace(WANTED, extras=()), True, True, Plan.INSTALL),
        (dataclasses.replace(WANTED, digest="old"), True, True, Plan.INSTALL),
        (dataclasses.replace(WANTED, ready=False), True, True, Plan.MAKE),  # interrupted
        (dataclasses.replace(WANTED, python="3.12.1"), True, True, Plan.MAKE),
        (dataclasses.replace(WANTED, root="/before/it/moved"), True, True, Plan.MAKE),
        (WANTED, True, False, Plan.MAKE),  # its Python is gone
        (None, True, True, Plan.INSTALL),  # somebody's own
        (None, True, False, Plan.REFUSE),
        (dataclasses.replace(WANTED, ours=False), True, True, Plan.KEEP),
        (dataclasses.replace(WANTED, ours=False, ready=False), True, True, Plan.INSTALL),
        (dataclasses.replace(WANTED, ours=False, python="3.12.1"), True, True, Plan.KEEP),
    ],
)
def test_plan(held: Stamp | None, exists: bool, works: bool, expected: Plan):
    assert environment.plan(held, WANTED, exists=exists, works=works) is expected


@pytest.mark.parametrize("works", [True, False])
@pytest.mark.parametrize("ready", [True, False])
@pytest.mark.parametrize("digest", ["old", "new"])
def test_a_foreign_environment_is_never_deleted(digest: str, ready: bool, works: bool):
    theirs = Stamp("/before/it/moved", "3.12.1", digest, ours=False, ready=ready)
    for held in (None, theirs):
        assert environment.plan(held, WANTED, exists=True, works=works) is not Plan.MAKE


def test_stamp_survives_the_disk(tmp_path: Path):
    WANTED.write(tmp_path)
    assert Stamp.read(tmp_path) == WANTED


@pytest.mark.parametrize("text", ["", "{", "[]", "{}", '{"extras": 1}', '{"extras": [], "colour": "red"}'])
def test_spoilt_stamp_is_no_stamp(text: str, tmp_path: Path):
    tmp_path.joinpath("fdn-tools.json").write_text(text)
    assert Stamp.read(tmp_path) is None


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name in ("setup.cfg", "pyproject.toml"):
        tmp_path.joinpath(name).write_text(name)
    return tmp_path


class Commands:
    """Stands in for `run_quietly`: makes the interpreter, and ends the n-th command as told."""

    def __init__(self, venv: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.venv = venv
        self.seen: list[str] = []
        self.outcomes: dict[str, BaseException | bool] = {}
        monkeypatch.setattr(environment, "run_quietly", self)

    def __call__(self, title: str, command: list[str], cwd: Path) -> tuple[bool, str]:
        step = command[2]
        self.seen.append(step)
        outcome = self.outcomes.pop(step, True)
        if isinstance(outcome, BaseException):
            raise outcome
        if step == "venv":
            self.venv.joinpath("bin").mkdir()
            self.venv.joinpath("bin/python").touch()
        return outcome, "what the command said"


@pytest.fixture
def commands(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> Commands:
    return Commands(checkout / ".venv", monkeypatch)


def test_environment_is_made_once(checkout: Path, commands: Commands):
    for _ in range(2):
        assert environment.ensure(checkout, ()) == checkout / ".venv/bin/python"
        assert commands.seen == ["venv", "pip", "compileall"]


def test_another_interpreter_gets_its_own_environment(checkout: Path, commands: Commands):
    environment.ensure(checkout, ())
    commands.venv = checkout / f".venv/python-{sys.version.split()[0]}"
    assert environment.ensure(checkout, (), sys.executable) == commands.venv / "bin/python"
    assert environment.is_complete(checkout, ())
    with pytest.raises(environment.StepFailedError, match="conda-forge"):
        environment.ensure(checkout, (), str(checkout / "absent"))


def test_extras_are_added_and_kept(checkout: Path, commands: Commands):
    environment.ensure(checkout, ())
    environment.ensure(checkout, {"dev"})
    assert commands.seen == ["venv", "pip", "compileall", "pip", "compileall"]
    (checkout / "setup.cfg").write_text("changed")
    environment.ensure(checkout, ())
    assert commands.seen == ["venv", "pip", "compileall", "pip", "compileall", "pip", "compileall"]
    held = Stamp.read(checkout / ".venv")
    assert held is not None
    assert held.extras == ("dev",)


@pytest.mark.parametrize("step", ["venv", "pip"])
def test_an_interrupted_setup_never_appears_finished(step: str, checkout: Path, commands: Commands):
    commands.outcomes[step] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        environment.ensure(checkout, ())
    (checkout / ".venv" / "half-written").touch()
    commands.seen.clear()
    environment.ensure(checkout, ())
    assert commands.seen == ["venv", "pip", "compileall"]
    assert not (checkout / ".venv" / "half-written").exists()


def test_a_failed_step_shows_the_output_of_its_command(checkout: Path, commands: Commands):
    commands.outcomes["pip"] = False
    with pytest.raises(progress.StepFailedError, match=r"(?s)-m pip install .* said\nwhat the command said"):
        environment.ensure(checkout, {"dev"})


def test_somebodys_own_environment_is_kept(checkout: Path, commands: Commands):
    (checkout / ".venv/bin").mkdir(parents=True)
    (checkout / ".venv/bin/python").touch()
    (checkout / ".venv/theirs").touch()
    commands.outcomes["pip"] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        environment.ensure(checkout, ())
    environment.ensure(checkout, ())
    assert commands.seen == ["pip", "pip", "compileall"]
    assert (checkout / ".venv/theirs").exists()


def test_broken_environment_of_somebody_is_refused(checkout: Path, commands: Commands):
    (checkout / ".venv").mkdir()
    with pytest.raises(progress.StepFailedError, match="remove it, and one is made"):
        environment.ensure(checkout, ())
    assert not commands.seen


def test_step_that_succeeds_is_one_line():
    stream = io.StringIO()
    good, output = progress.run_quietly("counting", [sys.executable, "-c", "print(1); print(2)"], ROOT, stream)
    assert (good, output) == (True, "1\n2\n")
    (line,) = stream.getvalue().splitlines()
    assert line.split()[:2] == ["counting", "ok"]


def test_step_that_fails_hands_back_its_output():
    stream = io.StringIO()
    code = "import sys; print('why', file=sys.stderr); sys.exit(3)"
    assert progress.run_quietly("failing", [sys.executable, "-c", code], ROOT, stream) == (False, "why\n")
    assert stream.getvalue().split()[:2] == ["failing", "FAILED"]


def test_check_runs_all_though_one_fails(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    bad, good = ((sys.executable, "-c", f"import sys; print('said'); sys.exit({status})") for status in (1, 0))
    monkeypatch.setattr(checks, "CHECKS", {"one": bad, "two": good})
    assert checks.check(ROOT) == 1
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:2] for line in lines if " s" in line and line[0] in "ot"] == [
        ["one", "FAILED"],
        ["two", "ok"],
    ]
    assert lines.count("said") == 1
    monkeypatch.setattr(checks, "CHECKS", {"two": good})
    assert checks.check(ROOT) == 0


@pytest.mark.parametrize("arguments", [[], ["--no-check"]])
def test_components_are_installed_before_the_tests(arguments, monkeypatch):
    steps = []
    monkeypatch.setattr(checks, "CHECKS", {})
    monkeypatch.setattr(checks, "become_pytest", lambda *_: steps.append("pytest"))
    checks.test(ROOT, arguments, lambda: steps.append("install"))
    assert steps == ["install", "pytest"]


@pytest.mark.parametrize(
    ("arguments", "steps"),
    [
        ("", ["--part=core"]),
        ("-x -n0 --no-install-system", ["--part=core"]),
        ("--install-system", ["install", "--part=core"]),
        ("--rest", ["install", "--part=rest"]),
        *((it, ["install"]) for it in ("--all", "--long", "--record-durations", "-k lock", "./tests/hosts")),
    ],
)
def test_the_core_runs_unless_an_argument_chooses_and_installs_nothing(arguments, steps, monkeypatch):
    seen = []
    monkeypatch.setattr(door.components, "ensure", lambda *_, **__: seen.append("install"))
    monkeypatch.setattr(checks, "become_pytest", lambda _, words, __: seen.extend(it for it in words if "--part" in it))
    door.test(ROOT, ["--no-check", *arguments.split()])
    assert seen == steps


def test_checks_run_beside_the_installation_and_end_with_it(tmp_path, monkeypatch):
    os.mkfifo(tmp_path / "pid")
    monkeypatch.setattr(checks, "CHECKS", {"endless": ("sh", "-c", "echo $$ > pid; exec sleep 600")})
    with pytest.raises(SystemExit) as ended:
        checks.check(tmp_path, meanwhile=lambda: sys.exit((tmp_path / "pid").read_text()))
    with pytest.raises(ProcessLookupError):
        os.kill(int(ended.value.code), 0)


@pytest.mark.parametrize("verb", ["check", "release"])
def test_a_command_without_arguments_refuses_them(verb: str, capsys: pytest.CaptureFixture[str]):
    assert door.VERBS[verb].run(ROOT, ["--fast"]) == 2
    assert "takes no arguments" in capsys.readouterr().err


def test_termination_ends_the_command_too(tmp_path: Path):
    pid_file = tmp_path / "pid"
    inner = (
        f"import os, signal; open({str(pid_file)!r}, 'w').write(str(os.getpid())); print(flush=True); signal.pause()"
    )
    outer = f"""
import signal, sys, pathlib
from tools import door, progress
signal.signal(signal.SIGTERM, door._end)
class Stream:
    isatty = lambda self: True
    write = lambda self, text: None
    def flush(self):
        # After its first line the command is known to run.
        if pathlib.Path({str(pid_file)!r}).exists(): signal.raise_signal(signal.SIGTERM)
progress.run_quietly("waiting", [sys.executable, "-c", {inner!r}], pathlib.Path("."), Stream())
"""
    done = subprocess.run([sys.executable, "-c", outer], cwd=ROOT, timeout=50, check=False)
    assert done.returncode == 128 + signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid_file.read_text()), 0)


def test_interruption_is_130(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    def interrupted(root: Path, extras: object) -> Path:
        raise KeyboardInterrupt

    monkeypatch.setattr(environment, "ensure", interrupted)
    assert door.main(["check"]) == 130
    assert capsys.readouterr().err == "\ntools: interrupted\n"


def test_the_entry_script_execs_the_interpreter_of_the_environment(monkeypatch: pytest.MonkeyPatch):
    class BecameError(Exception):
        pass

    def become(path: str, command: list[str]) -> None:
        raise BecameError(str(path), command)

    monkeypatch.setattr(environment, "ensure", lambda root, extras: root / ".venv/bin/python")
    monkeypatch.setattr(environment, "is_current", lambda root: False)
    monkeypatch.setattr(os, "execv", become)
    with pytest.raises(BecameError) as became:
        door.main(["test", "-k", "swim"])
    python = str(ROOT / ".venv/bin/python")
    assert became.value.args == (python, [python, str(ROOT / "tools"), "test", "-k", "swim"])


@pytest.mark.parametrize(("verb", "folder"), [("sim", "sim"), ("soak", "soaks"), ("fuzz", "fuzzing")])
def test_a_command_installs_its_imports(verb, folder):
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    for_developers = set(re.findall(r"^[\w-]+", setup["options.extras_require"]["dev"], re.MULTILINE))
    source = "\n".join(it.read_text() for it in (ROOT / "tools" / folder).rglob("*.py"))
    imported = set(re.findall(r"^(?:import|from) (\w+)", source, re.MULTILINE))
    assert "dev" in door.VERBS[verb].extras or not imported & for_developers
