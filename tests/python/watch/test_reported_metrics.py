"""The metrics of report(), from the script to the status, Prometheus, the terminal and the dashboard."""

from __future__ import annotations

import json
import math
import shutil
from contextlib import closing
from pathlib import Path

import pytest
import torch
from browser import Browser
from launch import output_of, run_diloco
from launched import until
from watching import ODD_IDS, QUICK, fetch, installed, two_shards, url_of, view_at

import diloco
from diloco._base.display.metrics import snapshot_texts
from diloco._base.display.status import Display, progress_of
from diloco._base.light import light
from diloco._learner.parts.metrics import Metrics
from diloco.metrics import flatten


def joined(address, name="a"):
    return diloco.Learner(torch.nn.Linear(2, 2), address, learner_id=name, join_timeout_s=60)


def newest(status):
    return {name: (metric["tokens"], metric["value"]) for name, metric in status["figures"].items()}


def curves_in(directory):
    return json.loads((directory / "history.json").read_text())["curves"]


def recording(syncer, directory, *options, **settings):
    return syncer(options=["--http", "127.0.0.1:0", "--http-record", str(directory), *map(str, options)], **settings)


def test_metrics_stay_text_wherever_a_sharded_run_shows_them(syncer, program, capsys) -> None:
    shards, model = two_shards(syncer), torch.nn.Linear(2, 2)
    address = ",".join(shard.endpoint for shard in shards)
    optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, address, tokens=lambda: 7)
    optimizer.step()
    for name in ODD_IDS:
        optimizer.report(name, torch.ones(1, requires_grad=True) * -2.5)
    optimizer.close(finish=True)
    optimizer.report("eval_loss", math.inf)
    until(lambda: newest(diloco.status(address)) == dict.fromkeys(ODD_IDS, (7, -2.5)) | {"eval_loss": (7, None)})

    status = diloco.status(address)
    flat = flatten(optimizer.stats(), status)
    assert flat["figures/a[/x]"] == -2.5 and math.isnan(flat["figures/eval_loss"])
    said = run_diloco("status", address).stdout
    assert all(f"{name} -2.5 at 7 tokens" in said for name in ODD_IDS)
    line = f"eval_loss not finite at 7 tokens, {ODD_IDS[2]} -2.5 at 7 tokens, a[/x] -2.5 at 7 tokens and 2 more"
    Display().show(progress_of(status), [])
    assert line in capsys.readouterr().out
    program("status", "--watch", address, module="diloco").wait_line(line, stream="stdout")

    metrics = f"{url_of(shards[0])}metrics"
    until(lambda: 'diloco_figure{shard="0",name="eval_loss"} NaN\n' in fetch(metrics)[1])
    assert r"""diloco_figure{shard="0",name="q\"u'o\\n\\{0}%s ü"} -2.5""" in fetch(metrics)[1]
    output_of(installed("promtool"), "check", "metrics", stdin=fetch(metrics)[1])


def test_an_evaluator_reports_at_the_tokens_of_the_weights_that_it_took(syncer) -> None:
    running = syncer(**QUICK)
    with joined(running.endpoint) as trainer:
        trainer.step(10)
        until(lambda: running.status()["run_tokens"] == 10)
        with joined(running.endpoint, "evaluator") as evaluator:
            trainer.step(10)
            trainer.report("score", 2)
            until(lambda: evaluator.stats()["run_tokens"] == 20 and running.status()["figures"])
            evaluator.report("score", 1)
    until(lambda: running.status()["figures"]["score"] == {"tokens": 20, "value": 2, "recent": [[20, 2], [10, 1]]})


@pytest.mark.parametrize("earlier", [0, 20])
def test_an_evaluation_has_one_result_however_many_learners_make_it(syncer, tmp_path, earlier) -> None:
    running = recording(syncer, tmp_path, **QUICK)
    url, before = url_of(running), [[tokens, 9.0] for tokens in range(earlier)]
    with joined(running.endpoint) as a, joined(running.endpoint, "b") as b, joined(running.endpoint, "c") as c:
        for one in (a, b, c):
            one.step(1000)
        until(lambda: running.status()["run_tokens"] == 3000)

        def shows(learner, tokens, value, curve):
            light.send_metrics(running.endpoint, int(learner.incarnation, 16), [("loss", tokens, value)], 60, ("", ""))
            assert running.status()["figures"]["loss"]["recent"] == (before + curve)[-16:]
            until(lambda: view_at(url)["curves"]["figures"].get("loss") == before + curve)

        for start in range(0, earlier, 10):
            reported = [("loss", *point) for point in before[start : start + 10]]
            light.send_metrics(running.endpoint, int(a.incarnation, 16), reported, 60, ("", ""))
            until(lambda: view_at(url)["curves"]["figures"].get("loss") == before[: start + 10])  # noqa: B023
        shows(a, 100, 3.0, [[100, 3.0]])
        shows(b, 110, 2.9, [[110, 2.9]])
        shows(c, 105, 2.95, [[110, 2.9]])
        shows(b, 200, 2.0, [[110, 2.9], [200, 2.0]])
        shows(a, 210, math.nan, [[110, 2.9], [200, 2.0], [210, None]])


def test_what_cannot_be_shown_is_said_once_and_stops_nothing(syncer, caplog) -> None:
    running = syncer(**QUICK)
    with joined(running.endpoint) as one, joined(running.endpoint, "b") as other:
        for name in ["ü" * 33, "", "\x1b[2J", "\ud800", *map(str, range(40))]:
            one.report(name, math.nan if name == "0" else 1.0)
        until(lambda: len(running.status()["figures"]) == 32)
        other.report("more", 1.0)
        other.report("1", 5.0)
        until(lambda: "in a run, got also 'more'" in caplog.text and newest(running.status())["1"] == (0, 5.0))
        with pytest.raises(TypeError, match=r"value: expected a real number .* shape \[2\]"):
            one.report("1", torch.ones(2))
    with pytest.raises(ConnectionError, match="only a learner that has joined"):
        light.send_metrics(running.endpoint, 1, [("1", 0, 9.0)], 60, ("", ""))
    assert set(running.status()["figures"]) == set(map(str, range(32)))
    assert running.stop() == 0
    one.report("2", 1.0)
    until(lambda: "the last values of '2' did not arrive" in caplog.text)
    assert "[figure-dropped]" in caplog.text and "[figure-not-finite]" in caplog.text
    for words in ("1 to 64 bytes", "'32' is not shown", "at most 32 names,", "'0' is nan [figure-not-finite]"):
        assert caplog.text.count(words) == 1


def test_metrics_wait_for_a_syncer_that_is_away(caplog, cleanup) -> None:
    tries, arrived = [], []

    def send(batch):
        tries.append(batch)
        if batch[-1][2] < 99:
            raise ConnectionError("nobody answers")
        arrived.extend(value for _, _, value in batch)
        return ""

    reported = Metrics("a", send)
    cleanup.callback(reported.close, 60)
    reported.report("score", 0)
    until(lambda: len(tries) >= 2)
    for value in range(1, 100):
        reported.report("score", value)
    reported.close(60)
    assert (arrived[0], arrived[-1]) == (0, 99) and len(arrived) <= light.RECENT_METRICS
    assert caplog.text.count("only some values of 'score' are kept for now: nobody answers") == 1


def test_a_long_curve_and_many_refusals_stay_bounded(syncer) -> None:
    status, view = syncer().status(), light.RunView()
    for second in range(60):
        recent = [[at, None if at == 333 else 1.0] for at in range(16 * second, 16 * second + 16)]
        refused = {f"{second}-{index}": [10_000 + second, "norm"] for index in range(5)}
        status["figures"] = {"score": {"recent": recent}, f"new {second}": {"recent": [[0, 1.0]]}}
        status["last_refused"] = refused | {"steady": [10_000 + second, "outlier"]}
        curves = json.loads(view.update([(json.dumps(status), "")], second))["curves"]
    points = dict(curves["figures"]["score"])
    assert (len(points), len(curves["figures"]), len(curves["marks"])) == (300, 32, 200)
    assert {0, 333, 959} <= set(points) and {at // 10 for at in points} == set(range(96))
    assert [(one["tokens"], one["until"]) for one in curves["marks"] if one["learner"] == "steady"] == [
        (10_000, 10_059)
    ]


def test_the_page_follows_a_run_through_a_refusal_a_restart_and_going_back(syncer, cleanup, tmp_path) -> None:
    odd, kept = "</script><b>x", tmp_path / "snapshots"
    kept.mkdir()

    def start(state, *options):
        return recording(syncer, tmp_path, *options, state_dir=tmp_path / state, **QUICK)

    def train(loss, snapshot=""):
        with joined(running.endpoint) as one:
            one.step(1000)
            one.close(finish=True)
        one.report("eval_loss", loss)
        one.report(odd, math.nan if loss == 3 else -loss)
        return snapshot and run_diloco("snapshot", running.endpoint, kept / snapshot).stdout

    running = start("first")
    train(4.0)
    until(lambda: (tmp_path / "history.json").exists() and len(curves_in(tmp_path)["figures"]) == 2)
    until(lambda: light.stored_state(tmp_path / "first")[1] == 1000 and not running.status()["storage"]["waiting"])
    running.kill()
    running.wait()
    running = start("first")
    until(lambda: newest(running.status()) == {"eval_loss": (1000, 4.0), odd: (1000, -4.0)})
    with closing(Browser(installed("chromium-headless-shell"), tmp_path / "one-value")) as browser:
        browser.open(url_of(running))
        until(lambda: browser.texts("#figures h2"))
        assert not browser.texts("#figures svg") and len(browser.texts("#figures section")) == 1
    train(3.0)
    assert "nearest metrics: eval_loss 2.5 at 3,000 tokens" in train(2.5, "good")
    train(7.0)
    train(9.0, "bad")
    assert running.stop() == 0

    running = start("second", "--from-snapshot", kept / "good")
    until(lambda: newest(running.status()).get("eval_loss") == (3000, 2.5))
    train(2.25)
    train(2.0)
    model = torch.nn.Linear(2, 2)
    with diloco.Learner(model, running.endpoint, learner_id=odd, join_timeout_s=60) as sick:

        def is_refused():
            model.weight.data += 1e30 if sick.stats()["contributions_merged"] > 60 else 0.01
            for _ in range(4):
                sick.step(1)
            return running.status()["last_refused"]

        until(is_refused)

    def check(name, url):
        browser = Browser(installed("chromium-headless-shell"), tmp_path / name)
        cleanup.callback(browser.close)
        browser.open(url)
        until(lambda: browser.texts("#marks .refused"), lambda: str(browser.complaints()))
        assert browser.texts("#figures h2") == ["eval_loss 2.000 at 5,000 tokens", f"{odd} -2.000 at 5,000 tokens"]
        *refusals, back, restart = browser.texts("#marks div")
        assert refusals[0].startswith(f"| Work of '{odd}' was refused (")
        assert back == "| The run went back to 3,000 tokens, from 5,000."
        assert restart == "| The run restarted at 1,000 tokens."
        assert [row.split("\t") for row in browser.texts("#snapshots tr")] == [
            ["snapshot", "tokens", "eval_loss", odd],
            ["snapshots/good", "3,000", "2.500 at 3,000", "-2.500 at 3,000"],
            ["snapshots/bad (abandoned)", "5,000", "9.000 at 5,000", "-9.000 at 5,000"],
        ]
        drawn = [len(browser.texts(f"#figures path.{kind}")) for kind in ("restart", "back", "snapshot", "not-finite")]
        assert drawn == [2, 2, 2, 1] and browser.texts("#figures path.refused")
        assert browser.texts("b") == browser.complaints() == []
        (tmp_path / f"{name}.png").write_bytes(browser.screenshot())

    check("page", url_of(running))
    assert running.stop() == 0
    check("report", (tmp_path / "report.html").as_uri())
    (text,) = snapshot_texts(tmp_path, tmp_path / "history.json", [kept / "bad"])
    assert text.startswith(f"{kept}/bad (eval_loss 9 at 5,000 tokens, ")

    running = start("third", "--from-snapshot", kept / "bad")  # The second branch says nothing about these weights.
    assert view_at(url_of(running))["curves"]["figures"]["eval_loss"] == [[1000, 4], [2000, 3], [3000, 2.5], [5000, 9]]


def test_stored_curves_continue_unless_the_run_begins_anew(syncer, tmp_path) -> None:
    shutil.copy(Path(__file__).parents[2] / "released" / "history-2" / "history.json", tmp_path)
    stored, running = curves_in(tmp_path), recording(syncer, tmp_path, **QUICK)
    shown = view_at(url_of(running))["curves"]
    assert shown["figures"] == stored["figures"] and shown["marks"][:-1] == stored["marks"]
    with joined(running.endpoint) as one:
        one.step(10)
        one.report("eval_loss", 8.0)
        one.close(finish=True)
    assert running.stop() == 0 and curves_in(tmp_path)["figures"] == {"eval_loss": [[10, 8.0]]}
