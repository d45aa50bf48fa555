"""Invitations as mail delivers them, refused options, and the bound on text logs."""

from __future__ import annotations

import os
import sys
import textwrap
from pathlib import Path

import pytest
from launch import run_diloco
from launched import until

from diloco._base.display.command import CommandError
from diloco._C_light import LearnerState
from diloco._launcher.core.contact import Contact, reason
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Observation, Silence
from diloco._launcher.core.remote_sites import RemoteSites
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import rotation
from diloco._launcher.shell.child import Child
from diloco._launcher.sites import admission, keys
from diloco._launcher.sites.invitation import read_invitation

SAMPLE = Path(__file__).parents[2] / "released/invitation-1/lyon.invite"
MAILED = {
    "unchanged": str.encode,
    "windows": lambda text: text.replace("\n", " \r\n").encode("utf-8-sig"),
    "one line": lambda text: text.replace("\n", "\xa0").encode(),
    "wrapped": lambda text: textwrap.fill(text, 23).encode(),
    "quoted": lambda text: f"Hello,\n{textwrap.indent(text, '> ')}\n-- \nAda".encode(),
}


@pytest.mark.parametrize("how", MAILED)
def test_a_released_invitation_is_read_however_mail_has_changed_it(how: str, tmp_path: Path) -> None:
    (tmp_path / "mail").write_bytes(MAILED[how](SAMPLE.read_text()))
    found = read_invitation(tmp_path / "mail")
    assert (found.site, found.address, len(found.secret_key)) == ("lyon", "127.0.0.1:9", 40)
    assert found == read_invitation(SAMPLE)


def test_utf_16_is_refused_like_in_every_other_file(tmp_path: Path) -> None:
    (tmp_path / "mail").write_text(SAMPLE.read_text(), "utf-16")
    with pytest.raises(CommandError, match="save it as UTF-8"):
        read_invitation(tmp_path / "mail")


def test_every_changed_or_lost_letter_is_noticed(tmp_path: Path) -> None:
    text = SAMPLE.read_text()
    for at in range(text.index("-----\n") + 6, text.index("\n-----END") - 1):
        for damaged in (text[:at], text[:at] + "AB"[text[at] == "A"] + text[at + 1 :]):
            (tmp_path / "mail").write_text(damaged)
            with pytest.raises(CommandError, match="damaged or incomplete"):
                read_invitation(tmp_path / "mail")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("invite run first", "reserved"),
        ("invite run learner-1", "reserved"),
        ("invite run a.b", "expected a site name"),
        ("invite run lyon", "invited already, and its invitation stays valid"),
        ("invite run oslo --file lyon.invite", "is not replaced"),
        ("invite run oslo --file missing/oslo.invite", "cannot write"),
        ("invite run oslo --public-key run/keys/learner.public", "knows the key"),
        ("invite run oslo --public-key run/keys/learner.secret", "expected a .public file"),
        ("invite run oslo --revoke", "expected an invited site (lyon)"),
        ("invite other oslo", "launch with --listen"),
        ("launch --out run -m x", "expected --listen 127.0.0.1:9"),
        ("launch --listen 0.0.0.0:9 -m x", "by which other sites reach"),
        ("launch --bind 127.0.0.1:9 -m x", "without --listen"),
        ("launch --listen 127.0.0.1:0 --bind 127.0.0.1:9 -m x", "expected fixed ports"),
        ("launch --listen 127.0.0.1:9 --bind 29410 -m x", "--bind: expected HOST:PORT"),
        ("launch --syncer 127.0.0.1:9 -m x", "without --join"),
        ("launch --join lyon.invite --syncer 127.0.0.1:8,127.0.0.1:9 -m x", "for each of 1 shards"),
        ("launch --secret tokens -m x", "without --kubernetes"),
        ("launch --kubernetes image --secret HF_TOKEN=a -m x", "expected the name of a Secret"),
        ("launch --kubernetes image --env HF_TOKEN -m x", "expected NAME=VALUE"),
        ("doctor --proxy 127.0.0.1:9", "without --join"),
        ("launch --learners 0 -m x", "or --listen"),
        ("launch --nodes 2 -m x", "add --slurm or --kubernetes"),
        ("launch --proxy 127.0.0.1:9 -m x", "without --join"),
        ("launch --join lyon.invite --preset auto -m x", "the first site has the syncer"),
        ("launch --join lyon.invite --out run -m x", "belongs to another run or site"),
        ("launch --join lyon.invite --key-file run/keys/learner.secret -m x", "the invitation is for the key"),
        ("launch --join run/keys/allowed -m x", "expected one invitation"),
        ("launch --take-over --listen 127.0.0.1:9 --out run -m x", "a site that has joined"),
        ("launch --take-over --listen 127.0.0.1:9 --out other -m x", "a site that has joined"),
        ("launch --take-over --join lyon.invite -m x", "--take-over has no effect with --join"),
        ("stop other", "expected the --out of a launch"),
        ("audit run", "has no event log"),
    ],
)
def test_a_mistake_is_refused_and_changes_no_file(command: str, message: str, tmp_path: Path) -> None:
    def files() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}

    (tmp_path / "run").mkdir()
    keys.make_keys(tmp_path / "run/keys")
    admission.record_address(tmp_path / "run/keys", "127.0.0.1:9")
    admission.invite(tmp_path / "run/keys", "lyon", None, tmp_path / "lyon.invite")
    assert (tmp_path / "lyon.invite").stat().st_mode & 0o077 == 0
    before, done = files(), run_diloco(*command.split(), cwd=tmp_path)
    assert done.returncode and message in done.stderr and "Traceback" not in done.stderr, done.stderr
    assert files() == before


def test_a_site_gives_up_only_after_a_lasting_refusal_or_silence() -> None:
    contact, refused, silent = Contact(), Silence("key-not-admitted", ""), Silence("no-answer", "")
    assert not any(contact.verdict(error, 100, now) for error, now in ((refused, 1), (silent, 2), (refused, 9)))
    assert "revoked" in contact.verdict(refused, 100, 13)
    contact.answered()
    assert not any(contact.verdict(silent, 100, now) for now in (50, 149))
    assert "has not answered" in contact.verdict(silent, 100, 151)


@pytest.mark.parametrize(
    ("connected", "finished", "silent_s", "waits"),
    [(True, False, 0, True), (False, False, 9, True), (False, False, 301, False), (False, True, 1, False)],
)
def test_a_run_without_a_budget_waits_a_while_for_a_vanished_site(connected, finished, silent_s, waits) -> None:
    remote = RemoteSites(context := Context(LaunchOptions([], "", 1, 1, 1, None, None, 60), in_pod=False))
    context.observe(
        Observation(answer=View({"lyon.learner-0": LearnerState("1", 5, connected, finished, True, silent_s)})), 0
    )
    remote.observe({})
    assert remote.may_train() == ["lyon.learner-0"] * waits


def test_a_log_stays_bounded_and_keeps_its_end(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(rotation, "MOST_BYTES", 1000)
    child = Child("a", [sys.executable, "-c", "print(*range(5000), sep='\\n')"], os.environ, tmp_path / "a.log")
    for _ in range(3):
        child.start()
        until(lambda: child.take_end() == 0)
        assert child.new_output().split()[-5000:] == [str(number) for number in range(5000)]
        assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= 2000
        assert child.last_output().endswith("4998\n4999")


@pytest.mark.parametrize("text", ["the proxy cannot reach it (status 503)", "nothing listens there."])
def test_the_hint_at_a_new_address_is_one_sentence_of_its_own(text):
    silence = Silence("no-answer", text)
    for said in (reason(silence), Contact().verdict(silence, 0, 0)):
        assert f"{text.rstrip('.')}. Give --syncer" in said and said.count("--syncer") == 1
    assert reason(Silence("proxy-refused", text)) == text


def test_a_question_before_the_hint_gets_no_full_stop():
    assert "running? Give" in reason(Silence("no-answer", "is it running?"))


def test_a_joined_site_says_once_that_it_has_made_its_keys_private(tmp_path, capsys):
    def warnings():
        admission.accept(options, invitation, admission.secrets_for(invitation, None, None))
        return capsys.readouterr().out.count("[secret-exposed]")

    options, invitation = LaunchOptions([], str(tmp_path), 1, 1, 1, None, None, 60), read_invitation(SAMPLE)
    assert warnings() == 0
    (secret := options.keys / "learner.secret").chmod(0o644)
    assert (warnings(), warnings(), secret.stat().st_mode & 0o777) == (1, 0, 0o600)
