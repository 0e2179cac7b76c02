"""A Django project for Celery runs on fdn after exactly the changes that the guide shows."""

import json
import os
import shutil
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

import fdn.sync
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually
from tests.docs.snippets import ROOT, blocks

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(Path(__file__).with_name("celery_site"), tmp_path / "site"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for name in ("FDN_JOIN", "FDN_CLUSTER", "DJANGO_SETTINGS_MODULE"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def moved(site):
    """Apply the guide's diff, in which each paragraph replaces some lines. Return the node's address."""
    (diff,) = (it.text for it in blocks(ROOT / "docs/how-to/coming-from-celery.md") if it.language == "diff")
    for section in diff.split("--- ")[1:]:
        name, _, changes = section.partition("\n")
        text = Path(name).read_text()
        for change in changes.strip().split("\n\n"):
            old, new = ("".join(f"{it[1:]}\n" for it in change.splitlines() if it[0] == sign) for sign in "-+")
            assert text.count(old) == 1, old
            text = text.replace(old, new)
        Path(name).write_text(text)
    address = f"tcp://127.0.0.1:{free_port(4)}"
    Path("fdn.toml").write_text(f'cluster = "shop"\njoin = ["{address}"]\n[calls]\ntimeout_s = 60\n')
    return address


def django(*arguments):
    done = subprocess.run([sys.executable, "-m", "django", *arguments], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stderr


def start_worker(address):
    Path("node.toml").write_text('cluster = "shop"\n')
    words = ["run", "mysite.celery:app", "--alone", "--bind", address, "--config", "node.toml"]
    return launch([sys.executable, "-m", "fdn", *words], log="log")


def wait_until_ready(worker):
    eventually("the node runs", lambda: worker.poll() is not None or " runs at " in Path("log").read_text(), 100)
    assert worker.poll() is None, Path("log").read_text()


def test_the_project_passes_its_tests_on_celery(site):
    pytest.importorskip("celery")
    assert "Ran 11 tests" in django("test", "--settings=mysite.testing")


def test_the_moved_project_passes_the_same_tests(moved):
    assert "Ran 11 tests" in django("test", "--settings=mysite.testing")


@pytest.mark.long
def test_the_moved_project_runs_under_preloading_gunicorn(moved):
    pytest.importorskip("gunicorn")
    django("migrate", "--run-syncdb", "--settings=mysite.settings")
    with start_worker(moved) as worker, socket.create_server(("127.0.0.1", 0)) as listener:

        def get(path):
            browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with browser.open(f"http://127.0.0.1:{listener.getsockname()[1]}/{path}", timeout=100) as response:
                return json.load(response)

        wait_until_ready(worker)
        words = ["mysite.wsgi", "--preload", "--workers=2", "--max-requests=3", f"--bind=fd://{listener.fileno()}"]
        home = dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), os.getcwd())  # for gunicorn's control socket
        with launch([sys.executable, "-m", "gunicorn", *words], pass_fds=[listener.fileno()], env=os.environ | home):
            answers = [get("greet/Ann") for _ in range(4)]
            assert {it["text"] for it in answers} == {"Hello, Ann"}
            assert len({it["pid"] for it in answers}) > 1
            for task_id, name in zip(get("welcome")["ids"], ("guest", "/mails"), strict=True):
                done = {"state": "SUCCESS", "result": f"Hello, {name}"}
                eventually("the status", lambda task_id=task_id, done=done: get(f"status/{task_id}") == done, 100)
            # A receiver in the views submits each receipt, from the worker process that runs `charge`.
            receipts = [f"receipt {get('buy/5')['order']}" for _ in range(3)]
            with fdn.sync.Client(moved, cluster="shop", timeout=60) as client:
                eventually("the receipts", lambda: len(client.tasks.list("send", state="succeeded")) == 3, 100)
                assert len(client.tasks.list("send", state="scheduled")) == 3
            assert get("mails")["texts"] == receipts
    assert "fdn warning" not in Path("log").read_text()
    assert "does not run" not in Path("log").read_text()


def test_a_worker_that_cannot_import_the_views_refuses_to_start(moved):
    Path("shop/views.py").write_text("import only_on_web_machines\n")
    with start_worker(moved) as worker:
        assert worker.wait(100) == fdn.ConfigError.code
    assert "only_on_web_machines" in Path("log").read_text()


def test_a_worker_names_the_tasks_that_it_lacks_and_goes_on(moved):
    pytest.importorskip("celery")
    with Path("mails/tasks.py").open("a") as tasks:
        tasks.write("import fdn\nown = fdn.App('mails')\n@own.task\ndef bounce(): ...\n")
        tasks.write("from celery import current_app, shared_task as old\n@old\ndef forgotten(): ...\n")
    with start_worker(moved) as worker:
        wait_until_ready(worker)
        with fdn.sync.Client(moved, cluster="shop", timeout=60) as client:
            assert client.submit("greeting", "Ann").result(60) == "Hello, Ann"
    assert Path("log").read_text().count("does not run mails.tasks.bounce, because") == 1
    assert Path("log").read_text().count("does not run mails.tasks.forgotten, because they are Celery's") == 1
