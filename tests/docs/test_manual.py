"""The manual's index leads to each answer in one click, and the manual's tables agree with their sources."""

import configparser
import operator
import re
from pathlib import Path

import pytest

import fdn
from tests.docs.snippets import DOCUMENTS, ROOT, name_of
from tools import door
from tools.docs import word_count
from tools.testing import checks

INDEX = (ROOT / "docs/README.md").read_text(encoding="utf-8")
LINKS = dict(re.findall(r"\[([^\]]+)\]\(([^)#]+)", INDEX))

# The reader's task, the link to click, the page that opens, and the answer on that page.
TASKS = [
    ("compare fdn with Celery", "Is fdn for you?", "is-fdn-for-you", "| Celery |"),
    ("write a service", "Services, RPC and streaming calls", "write-a-service", "@app.service("),
    ("call from a script", "Clients, scripts and the command line", "call-from-a-script", "fdn.sync.Client("),
    ("call from a Django view", "FastAPI and Django", "fastapi-and-django", "urlpatterns"),
    (
        "balance load",
        "Retries, timeouts, circuit breakers and load balancing",
        "survive-failing-services",
        "least-loaded",
    ),
    (
        "add a circuit breaker",
        "Retries, timeouts, circuit breakers and load balancing",
        "survive-failing-services",
        "breaker_share",
    ),
    (
        "allow a slow call more time",
        "Retries, timeouts, circuit breakers and load balancing",
        "survive-failing-services",
        "calls.timeout_s",
    ),
    ("share events among workers", "Publish and subscribe", "publish-and-subscribe", "## Consumer groups"),
    ("run a cron job on one node", "Cron jobs, schedules and timers", "run-something-regularly", "singleton=True"),
    ("send a numpy array", "Large messages, numpy and files", "send-large-things", "numpy.ndarray"),
    ("take a lock", "Locks, leader election, semaphores and barriers", "take-a-lock", "async with node.lock("),
    ("elect a leader", "Locks, leader election, semaphores and barriers", "take-a-lock", "node.election("),
    ("limit concurrent work", "Locks, leader election, semaphores and barriers", "take-a-lock", "node.semaphore("),
    ("retry failed jobs", "Background tasks: a job queue with retries and rate limits", "background-tasks", "retries="),
    ("watch a key", "Key-value store, counters and CRDTs", "keep-shared-state", "kv.watch("),
    ("test a partition", "Testing", "test-your-services", "cluster.partition("),
    ("deploy to Kubernetes", "Files for systemd, Kubernetes and Compose", "deploy", "fdn deploy k8s"),
    ("why does my node not join", "Troubleshooting", "troubleshooting", "## A node does not start or join"),
    ("open the firewall", "Nodes, apps, settings and ports", "run-a-node", "| 7403 |"),
    ("back up the data", "Backup, restore and repair", "backup", "fdn backup verify"),
    ("upgrade without downtime", "Deploy new code, upgrade and retire nodes", "upgrade", "fdn upgrade run"),
    ("encrypt the traffic", "Keys, permissions and audit log", "run-with-keys", "fdn keys init"),
    ("restrict a client", "Keys, permissions and audit log", "run-with-keys", "fdn acl set allow"),
    ("list refused connections", "Keys, permissions and audit log", "run-with-keys", "fdn audit tail"),
    ("look up the word wedged", "Glossary", "glossary", "[wedged]"),
]


@pytest.mark.parametrize(("task", "link", "page", "answer"), TASKS, ids=[row[0] for row in TASKS])
def test_task_takes_one_click(task, link, page, answer):
    target = ROOT / "docs" / LINKS[link]
    assert target.stem == page
    assert answer in target.read_text(encoding="utf-8"), f"{page} does not answer: {task}"


def listed_in(text: str, folder: Path) -> list[Path]:
    return [(folder / path).resolve() for path in re.findall(r"^- .*\]\((.+\.md)\)$", text, re.MULTILINE)]


def test_index_stays_short():
    assert len(listed_in(INDEX, ROOT / "docs")) <= 62


def test_every_page_is_listed_once_in_the_index_or_below_a_guide():
    """Decisions and runbooks have an index of their own."""
    listed = listed_in(INDEX, ROOT / "docs")
    for page in listed:  # the list grows, so the loop also visits the pages below each page
        further = listed_in(page.read_text(encoding="utf-8").partition("\n## Further reading\n")[2], page.parent)
        assert not {*further} & {*listed}, f"{page.name} lists a page that has its place elsewhere"
        listed += further
    pages = {name for name in map(name_of, DOCUMENTS) if name.startswith("docs/")}
    expected = {page for page in pages if not re.fullmatch(r"docs/(README.md|(adr|runbooks)/(?!README).*)", page)}
    assert not {page for page in expected if (ROOT / page).resolve() not in listed}


def test_every_comparison_cell_cites_a_version_and_page():
    text = (ROOT / "docs/explanation/is-fdn-for-you.md").read_text(encoding="utf-8")
    comparison, sources = (
        [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")][1:]
        for section in text.partition("## Comparison")[2].split("## Sources")
    )
    cited = [re.findall(r"\[([A-Z]\d)\]", cell) for row in comparison for cell in row[1:]]
    assert cited
    assert all(cited)
    versioned = {key for key, version, page in sources if page and re.search(r"\d\.\d|[0-9a-f]{10}", version)}
    assert {key for keys in cited for key in keys} == versioned


def test_table_of_time_limits_gives_the_real_defaults():
    page = (ROOT / "docs/how-to/survive-failing-services.md").read_text(encoding="utf-8")
    rows = re.findall(r"\| ([\d.]+) s \| `([\w.]+)` \|", page)
    assert rows
    assert rows == [(f"{operator.attrgetter(name)(fdn.Settings()):g}", name) for _, name in rows]


def test_dependencies_page_names_every_library():
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg", encoding="utf-8")
    required = "\n".join([setup["options"]["install_requires"], *setup["options.extras_require"].values()])
    page = (ROOT / "docs/explanation/dependencies.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^[\w-]+", required, re.MULTILINE)) - set(re.findall(r"[\w-]+", page)) == {"fdn-cluster"}


def test_the_guides_speak_to_users_of_the_wheel():
    patterns = ("first-*.md", "tutorial.md", "explanation/is-fdn-for-you.md", "how-to/*.md", "runbooks/*.md")
    guides = {guide for pattern in patterns for guide in (ROOT / "docs").glob(pattern)}
    assert [name_of(guide) for guide in guides if "-m tools" in guide.read_text(encoding="utf-8")] == []


def test_a_page_has_at_most_one_table_of_limits():
    tables = {name_of(page): page.read_text(encoding="utf-8").count("\n| Limit | Default |") for page in DOCUMENTS}
    assert [name for name, count in tables.items() if count > 1] == []


def test_the_manual_stays_short():
    assert word_count.handwritten(ROOT) <= 110_000


def test_docs_first_prints_the_words_of_the_handwritten_pages(tmp_path, monkeypatch, capsys):
    (tmp_path / "docs/how-to").mkdir(parents=True)
    (tmp_path / "README.md").write_text("# Two\n")
    (tmp_path / "docs/how-to/guide.md").write_text("three more\nwords\n")
    (tmp_path / "docs/generated.md").write_text(f"{word_count.GENERATED_MARK}\n\n# Not counted\n")
    (tmp_path / "CHANGELOG.md").write_text("# Not counted\n")
    monkeypatch.setattr(checks, "become_pytest", lambda *_: print("pytest"))
    door.docs(tmp_path, [])
    assert capsys.readouterr().out == "The manual has 5 handwritten words.\npytest\n"


def earlier_releases_in(text: str) -> list[str]:
    """Find the releases that the page on stored formats lists, by version or by commit."""
    releases = re.search(r"The releases are .*", (ROOT / "docs/reference/formats.md").read_text(encoding="utf-8"))[0]
    commits = "|".join(re.findall(r"`([0-9a-f]{7})", releases))
    versions = set(re.findall(r"\d+\.\d+\.\d+", releases)) - {fdn.__version__}
    whole = "|".join(re.escape(version) for version in versions)
    short = "|".join(re.escape(version.rpartition(".")[0]) for version in versions)
    # A short version looks like any number, so it counts only after one of these words, and without a unit.
    named = rf"(?:fdn|versions?|releases?|since|before)\s+(?:{short})(?!\.?\d| s\b)"
    pattern = rf"\b(?:{commits})|(?<![\d.])(?:{whole})(?!\.?\d)|\b{named}"
    exempt = r"needs fdn 0\.5: |nats-core [\d.]+"  # a prefix on the wire, and a library that a benchmark names
    return re.findall(pattern, re.sub(exempt, "", text), re.IGNORECASE)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("A node of 0.6.0, or of `97aa6bf83`.", ["0.6.0", "97aa6bf"]),
        ("Since 0.4, and in fdn\n0.5.", ["Since 0.4", "fdn\n0.5"]),
        (f"fdn {fdn.__version__}, Foundation 0.1.5, 10.0.1.0, before 0.5 s, `needs fdn 0.5: <i4`", []),
    ],
)
def test_earlier_releases_differ_from_other_numbers(text, found):
    assert earlier_releases_in(text) == found


def test_only_three_pages_name_an_earlier_release():
    """The generated pages count too, so this also holds for their docstrings."""
    allowed = ("CHANGELOG.md", "docs/how-to/upgrade.md", "docs/reference/formats.md")
    named = {name_of(page): earlier_releases_in(page.read_text(encoding="utf-8")) for page in DOCUMENTS}
    assert {name: found for name, found in named.items() if found and name not in allowed} == {}
