"""One test for each mistake: made on purpose, named with its cause, and mended by what the hint says."""

import json
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from fdn.cli.root import run
from fdn.errors import Denied, Unreachable
from fdn.keys.audit import AuditLog
from fdn.services.doctor.commands import security_checks


class Doctor:
    """The key of node n1 in ./keys, with a client `shop` that may call something, and what `fdn doctor` says."""

    def __init__(self, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
        self._capsys = capsys
        self._monkeypatch = monkeypatch
        for command in (
            "keys init",
            "keys issue n1",
            "keys issue shop --client",
            "acl set allow shop call math.*",
        ):
            self.fdn(command)
        Path("keys/shop.key").rename("shop.key")
        self.set(FDN_KEY_FILE="keys/n1.key", FDN_JOIN="127.0.0.1:1")

    def fdn(self, command: str) -> Any:
        with self._monkeypatch.context() as patch:
            patch.setenv("FDN_JOIN", "[]")
            status = run([*command.split(), "--json"])
        out, err = self._capsys.readouterr()
        assert status == 0, err
        return json.loads(out)

    def set(self, **settings: str) -> None:
        for name, value in settings.items():
            self._monkeypatch.setenv(name, value)

    def says(self, name: str) -> dict[str, str]:
        run(["doctor", "--json"])
        (found,) = [check for check in json.loads(self._capsys.readouterr().out) if check["name"] == name]
        return dict(found)

    def finds(self, name: str, verdict: str, cause: str, mend: str) -> None:
        found = self.says(name)
        assert found["verdict"] == verdict
        assert cause in found["detail"]
        assert mend in found["hint"]


@pytest.fixture
def doctor(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Doctor:
    return Doctor(capsys, monkeypatch)


@pytest.mark.long
def test_keys_that_are_in_order(doctor: Doctor):
    for name in ("secret key", "secrets of others", "authorisation", "ends of authorisations", "rotated keys"):
        assert doctor.says(name)["verdict"] == "ok"
    assert doctor.says("permissions")["detail"] == "1 rules"


def test_a_secret_that_others_can_read(doctor: Doctor):
    Path("keys/n1.key").chmod(0o644)
    doctor.finds("secret key", "fail", "others can read it", "chmod 600 keys/n1.key")


def test_an_authorised_set_that_others_can_write(doctor: Doctor):
    Path("keys/authorized").chmod(0o666)
    doctor.finds("authorised set", "fail", "others can write it", "chmod go-w keys/authorized")


def test_a_key_that_nobody_authorised(doctor: Doctor):
    doctor.fdn("keys revoke n1 --yes")
    doctor.finds("authorisation", "fail", "nodes refuse the key of n1", "fdn keys pull")


def test_an_authorisation_that_has_ended(doctor: Doctor):
    doctor.fdn("keys revoke n1 --yes")
    doctor.fdn("keys issue n1 --days 0")
    doctor.finds("authorisation", "fail", "the authorisation of n1 ended at 20", "fdn keys rotate n1 --days")
    doctor.fdn("keys rotate n1 --days 90")
    assert doctor.says("authorisation")["verdict"] == "ok"


def test_authorisations_that_end_soon(doctor: Doctor):
    doctor.fdn("keys issue till --client --days 3")
    Path("keys/till.key").unlink()
    doctor.finds("ends of authorisations", "warn", "till at 20", "fdn keys rotate NAME --days N")
    doctor.fdn("keys rotate till --days 90")
    assert doctor.says("ends of authorisations")["verdict"] == "ok"


def test_the_key_of_another(doctor: Doctor):
    doctor.set(FDN_NAME="n2")
    doctor.finds("secret key", "fail", "keys/n1.key is the key of n1, and this node is to be n2", "copy n2.key here")


def test_secrets_of_others(doctor: Doctor):
    doctor.fdn("keys issue n2")
    doctor.finds(
        "secrets of others", "warn", "keys also holds the secret keys of n2", "move each to the machine of its owner"
    )


def test_a_rotation_that_was_not_finished(doctor: Doctor):
    former = doctor.fdn("keys ls n1")[0]["key"]
    doctor.fdn("keys rotate n1")
    doctor.finds("rotated keys", "warn", "more than one key is good for n1", "fdn keys revoke KEY")
    doctor.fdn(f"keys revoke {former} --yes")
    assert doctor.says("rotated keys")["verdict"] == "ok"


def test_clients_that_may_do_everything(doctor: Doctor):
    doctor.fdn("acl set allow @client all >")
    doctor.finds("permissions", "warn", "every client may do everything", "fdn acl set default @client all '>'")


def test_a_client_that_may_do_nothing(doctor: Doctor):
    doctor.fdn("acl set default shop call math.*")
    doctor.finds("permissions", "warn", "no rule allows anything to shop", "fdn acl set allow shop")


def test_an_audit_log_that_somebody_has_changed(doctor: Doctor):
    log = AuditLog("audit.log", "n1", time.time)
    log.write("connection refused", "10.0.0.9", "it has no key")
    log.close()
    doctor.set(FDN_AUDIT_FILE="audit.log")
    assert doctor.says("audit log")["verdict"] == "ok"
    Path("audit.log").write_text(Path("audit.log").read_text().replace("10.0.0.9", "10.0.0.8"))
    doctor.finds("audit log", "fail", "line 1 of audit.log is not as it was written", "keep audit.log as evidence")


def test_an_audit_log_without_keys(doctor: Doctor):
    doctor.set(FDN_AUDIT_FILE="audit.log", FDN_KEY_FILE="")
    doctor.finds("configuration", "fail", "without keys every peer is accepted", "name a key_file too")


@pytest.mark.long
def test_a_data_folder_that_others_can_read(doctor: Doctor):
    Path("data").mkdir(mode=0o755)
    doctor.set(FDN_DATA_DIR="data")
    doctor.finds("data folder", "warn", "data can be read by others", "chmod 700 data")
    Path("data").chmod(0o700)
    assert doctor.says("data folder")["verdict"] == "ok"


@pytest.mark.long
def test_a_network_without_keys(doctor: Doctor):
    doctor.set(FDN_KEY_FILE="", FDN_BIND="tcp://0.0.0.0:7400", FDN_ADVERTISE="10.0.0.5")
    doctor.finds("configuration", "fail", "0.0.0.0", "give it a key_file")
    doctor.set(FDN_INSECURE="true")
    doctor.finds("secret key", "warn", "any program that reaches a node's ports has all rights", "fdn keys init")


@pytest.mark.parametrize(
    ("answers", "wanted"),
    [
        ([{"time": 104.0}], ["OK"]),
        ([{"time": 106.0}], ["WARN"]),
        ([{"time": 100.0}, mock.Mock(lines=["a"], revision=1)], ["OK", "OK"]),
        ([{"time": 100.0}, mock.Mock(lines=["b"], revision=2)], ["OK", "WARN"]),
        ([Denied("no")], ["FAIL"]),
        ([Denied("no", act="admin")], []),
        ([Unreachable("no", keys_differ=True)], ["FAIL"]),
        ([Unreachable("no", hint="start the node of the keys")], []),
    ],
)
def test_verdicts_on_the_replies_of_a_cluster(answers, wanted):
    with mock.patch.multiple(
        security_checks,
        connected=mock.MagicMock(),
        send_request=mock.Mock(side_effect=answers),
        time=mock.Mock(time=lambda: 100.0),
        read_authorized=lambda folder: mock.Mock(lines=["a"], revision=1),
        Authorized=mock.Mock(parse=lambda parsed: parsed),
    ):
        results = security_checks._check_cluster(None, mock.Mock(key_file="n1.key" if answers[1:] else ""))
        assert [result.verdict.name for result in results] == wanted


def test_a_rule_that_names_a_role_without_its_sign(doctor: Doctor):
    doctor.fdn("acl set deny client call math.add")
    doctor.finds("rule", "warn", "did you mean `deny @client call math.add`", "fdn acl set")
