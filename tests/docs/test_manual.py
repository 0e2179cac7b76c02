"""The manual's index leads to each answer in one click, and the manual's tables agree with their sources."""

import configparser
import operator
import re
from pathlib import Path

import pytest

import fdn
from tests.docs.snippets import DOCUMENTS, ROOT, name_of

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
    ("deploy to Kubernetes", "Deployment", "deploy", "fdn deploy k8s"),
    ("why does my node not join", "Troubleshooting", "troubleshooting", "## A node does not start or join"),
    ("open the firewall", "Nodes, apps, settings and ports", "run-a-node", "| 7403 |"),
    ("back up the data", "Backup, restore and repair", "backup", "fdn backup verify"),
    ("upgrade without downtime", "Upgrades and retiring nodes", "upgrade", "fdn upgrade run"),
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
    page = (ROOT / "docs/reference/calls.md").read_text(encoding="utf-8")
    rows = re.findall(r"\| `([\w.]+)` \| ([\d.]+) s \|", page)
    assert rows
    assert rows == [(name, f"{operator.attrgetter(name)(fdn.Settings()):g}") for name, _ in rows]


def test_dependencies_page_names_every_library():
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg", encoding="utf-8")
    required = "\n".join([setup["options"]["install_requires"], *setup["options.extras_require"].values()])
    page = (ROOT / "docs/explanation/dependencies.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^[\w-]+", required, re.MULTILINE)) - set(re.findall(r"[\w-]+", page)) == {"fdn-cluster"}


def test_the_guides_stay_short_and_speak_to_users_of_the_wheel():
    patterns = ("first-*.md", "tutorial.md", "explanation/is-fdn-for-you.md", "how-to/*.md", "runbooks/*.md")
    guides = {guide for pattern in patterns for guide in (ROOT / "docs").glob(pattern)}
    texts = {name_of(guide): guide.read_text(encoding="utf-8") for guide in guides}
    assert sum(len(text.split()) for text in texts.values()) <= 55_000
    assert [name for name, text in texts.items() if re.search("-m tools|30fc6cd|2b81f31b|453d22a0", text)] == []
