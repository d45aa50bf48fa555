"""What a run leaves behind: its history, its report, and event logs in compressed pieces."""

import json
import re
import shutil
from itertools import pairwise
from pathlib import Path

import pytest
from browser import Browser
from launched import until
from watching import QUICK, installed, url_of, view_at

import diloco
from diloco import audit
from diloco._launcher.state.event_logs import EventLog

SAMPLE = Path(__file__).parents[2] / "released" / "history" / "history.json"


def recording(syncer, directory):
    return syncer(options=["--http", "127.0.0.1:0", "--http-record", str(directory)], **QUICK)


def test_the_history_survives_the_syncer_and_ends_as_a_report(syncer, learner, cleanup, tmp_path):
    names = ["</script><b>", "learner-0", "bonn.learner-0", "lyon.learner-0"]
    first = recording(syncer, tmp_path)
    learners = [learner(first, name, seed=seed, step_time_s=0.05) for seed, name in enumerate(names)]
    until(lambda: sum(row["loss"] is not None for row in view_at(url_of(first))["learners"]) == len(names))
    until(lambda: sum(point["losses"] for point in view_at(url_of(first))["history"]) >= 4)
    before = view_at(url_of(first))["history"]
    assert first.stop() == 0
    for one in learners:
        one.kill()

    second = recording(syncer, tmp_path)
    after = view_at(url_of(second))["history"]
    assert after[: len(before)] == before and after[-1]["rounds"] >= before[-1]["rounds"] > 0
    assert all(after[-1][key] >= before[-1][key] > 0 for key in ("bytes_in", "bytes_out", "expected", "contributions"))
    assert second.stop() == 0

    browser = Browser(installed("chromium-headless-shell"), tmp_path / "profile")
    cleanup.callback(browser.close)
    browser.open((tmp_path / "report.html").as_uri())
    until(lambda: browser.texts("#curve h2"), lambda: str(browser.complaints()))
    (tmp_path / "report.png").write_bytes(browser.screenshot())
    grouped = ["first site", *names[:2], "site bonn", names[2], "site lyon", names[3]]
    assert browser.texts("#learners tr > :first-child") == grouped
    assert browser.texts("thead th") == ["learner", "state", "step", "loss", "timeline"]
    assert len(browser.texts("#learners td")) == 5 * len(names)
    assert re.fullmatch(r"[\d,]+ rounds merged in .*s", *browser.texts("#summary"))
    assert re.fullmatch(r"[\d,]+ tokens", *browser.texts("#tokens"))
    assert browser.texts("#learners rect.training") and browser.texts("b") == browser.complaints() == []


def test_a_stored_history_continues(syncer, tmp_path):
    sample = Path(shutil.copy(SAMPLE, tmp_path))
    points = json.loads(sample.read_text())["history"]
    continued = view_at(url_of(recording(syncer, tmp_path)))["history"][: len(points)]
    assert [{key: one[key] for key in points[0]} for one in continued] == points
    traffic = sum((now["bytes_in_per_s"] or 0) * (now["at_s"] - then["at_s"]) for then, now in pairwise(points))
    assert continued[-1]["bytes_in"] == pytest.approx(traffic, abs=len(points)) and traffic > 10 * len(points)


def test_a_report_gives_its_rates_over_the_whole_run(syncer, cleanup, tmp_path):
    """The run idles for 90 s, has ten good seconds, and then waits for a site."""
    view = json.loads(SAMPLE.read_text())
    idle = view["history"][-1] | {"tokens": 0, "bytes_in": 0, "bytes_out": 0, "expected": 0, "contributions": 0}
    good = idle | {"tokens": 10**6, "bytes_in": 10**6, "bytes_out": 2 * 10**6, "expected": 10, "contributions": 7}
    good |= {"tokens_per_s": 10**5, "bytes_in_per_s": 10**5, "completeness": 1, "effective_sync_every": 10}
    history = [idle | {"at_s": 0}, idle | {"at_s": 90, "effective_sync_every": 110}, good | {"at_s": 100}]
    history.append(good | {"at_s": 200, "effective_sync_every": None})
    assert recording(syncer, tmp_path).stop() == 0
    record = re.compile(r'(?<=id="record">).*?(?=</script>)')
    page = record.sub(
        lambda _: json.dumps(json.loads(_[0]) | {"history": history}), (tmp_path / "report.html").read_text()
    )
    (tmp_path / "report.html").write_text(page)
    browser = Browser(installed("chromium-headless-shell"), tmp_path / "profile")
    cleanup.callback(browser.close)
    browser.open((tmp_path / "report.html").as_uri())
    figures = until(lambda: browser.texts("#charts strong"), lambda: str(browser.complaints()))
    assert figures[-4:] == ["10,000", "70%", "80 kbit/s in", "100 steps"]


@pytest.mark.parametrize("start", [[], [90, 40]], ids=["gentle", "steep"])
def test_the_loss_curve_leaves_out_a_steep_start_and_says_so(start, syncer, cleanup, tmp_path):
    stored = json.loads(SAMPLE.read_text())
    losses = [*start, *(3 - at / 50 for at in range(1, 50)), 3]
    stored["history"] = [
        stored["history"][-1] | {"at_s": at, "tokens": 10 * at, "loss_sum": loss, "losses": 1}
        for at, loss in enumerate(losses)
    ]
    (tmp_path / "history.json").write_text(json.dumps(stored))
    browser = Browser(installed("chromium-headless-shell"), tmp_path / "profile")
    cleanup.callback(browser.close)
    browser.open(url_of(recording(syncer, tmp_path)))
    until(lambda: browser.texts("#curve h2"), lambda: str(browser.complaints()))
    assert ("The plot begins at 2.98" in browser.texts("#curve h2")[0]) == bool(start)
    path = browser.evaluate("document.querySelector('#curve svg').lastChild.getAttribute('d')")
    below_top = [float(y) for y in re.findall(r" (\S+?)h0", path)]
    assert len(below_top) == 50 and 0 < min(below_top) < 30 and 160 < max(below_top) < 190


def test_a_damaged_history_is_kept_and_stops_nothing(syncer, tmp_path):
    (tmp_path / "history.json").write_text('{"history": [1')
    running = recording(syncer, tmp_path)
    assert "[history-failed]" in running.wait_line("the dashboard starts anew", stream="stderr")
    assert running.stop() == 0 and (tmp_path / "history.json.damaged").read_text() == '{"history": [1'


def test_a_log_that_is_split_while_it_is_written_is_audited_whole(learner, tmp_path):
    path = tmp_path / "events.jsonl"
    log = EventLog(path, piece_bytes=5000)
    with diloco.Syncer(event_log=path, preset="auto", run_id="one") as running:
        one = learner(running.endpoint, "a", dir=tmp_path, run_id="one")
        until(lambda: log.maintain() or (tmp_path / "events.jsonl.part3.gz").exists())
        one.kill()
    log.read()
    events, notes = audit.read_events([path])
    report = audit.audit(events, audit.read_ledgers(tmp_path), notes)
    assert report["errors"] == [] and report["ledger"]["merged"] == log.merged_tokens > 0
    with pytest.raises(ValueError, match="is of run 'one'"):
        diloco.Syncer(preset="none", event_log=path, run_id="another")

    (tmp_path / "events.jsonl.part2.gz").write_bytes(b"junk")
    with pytest.raises(audit.AuditError, match=r"part2\.gz is damaged"):
        audit.read_events([path])
    (tmp_path / "events.jsonl.part2.gz").unlink()
    with pytest.raises(audit.AuditError, match=r"part2\.gz is missing"):
        audit.read_events([path])
