"""The syncer's page in Debian's headless Chromium."""

from __future__ import annotations

import re

import torch
from browser import Browser
from launched import until
from watching import ODD_IDS, installed, two_shards, url_of

import diloco


def test_an_open_page_follows_a_sharded_run_while_a_learner_is_killed(syncer, learner, cleanup, tmp_path) -> None:
    browser = Browser(installed("chromium-headless-shell"), tmp_path / "profile")
    cleanup.callback(browser.close)
    shards = two_shards(syncer, preset="auto", max_tokens=10**8, run_id="<b>run</b>")
    url = url_of(shards[0])
    browser.open(url)

    def shows(holds):
        until(holds, lambda: f"{browser.texts('body')} {browser.complaints()}")

    def column(index):
        return browser.texts(f"#learners td:nth-child({index})")

    shows(lambda: browser.texts("#limit") == ["The syncer is waiting: no learner has joined yet."])
    address = ",".join(shard.endpoint for shard in shards)
    options = {"run_id": "<b>run</b>", "step_time_s": 0.05}
    learners = {name: learner(address, name, seed=seed, **options) for seed, name in enumerate(ODD_IDS)}
    shows(lambda: column(2) == ["training"] * 4 and "–" not in "".join(column(4) + column(7)))  # noqa: RUF001
    shows(lambda: all(re.match(r"[\d.,]*[1-9]", value) for value in browser.texts("#charts strong")))
    assert sorted(column(1)) == sorted(ODD_IDS) and browser.texts("img, b") == []
    assert browser.texts("#run") == ["<b>run</b>"]
    assert "4 training · 2 of 2 syncer shards" in browser.texts("#summary")[0]
    assert re.match(r"[\d,]+ of 100,000,000 tokens \([\d.]+%\), .* left", browser.texts("#tokens")[0])
    assert re.fullmatch(r"The preset has chosen .*iso_gain = \d.*, outer_lr = \d.*", browser.texts("#fitted")[0])
    assert len(browser.texts("#charts section")) == 5 and browser.texts("#rounds rect")

    learners["a[/x]"].kill()
    shows(lambda: "'a[/x]' was last seen" in browser.texts("#limit")[0])
    assert dict(zip(column(1), column(2), strict=True))["a[/x]"] == "gone"
    assert len(browser.texts("#learners rect.gone")) == 1
    (tmp_path / "dashboard.png").write_bytes(picture := browser.screenshot())
    assert picture.startswith(b"\x89PNG")
    assert browser.complaints() == []
    assert browser.requested() - {"data:,"} == {
        url + path for path in ("", "dashboard.css", "dashboard.js", "view.json")
    }

    shards[1].kill()
    shows(
        lambda: browser.texts("#limit")[0].startswith("This view has 1 of 2 syncer shards: no answer from 127.0.0.1:")
    )
    assert browser.texts("#offline[hidden]")
    shards[0].kill()
    shows(lambda: "out of date" in "".join(browser.texts("#offline:not([hidden])")))


def test_the_page_shows_the_data_and_where_learners_differ(syncer, cleanup, tmp_path, monkeypatch) -> None:
    browser = Browser(installed("chromium-headless-shell"), tmp_path / "profile")
    cleanup.callback(browser.close)
    shards, learners = two_shards(syncer), []

    def step(optimizer, batches, loss):
        optimizer.add_tokens(len(next(batches)))
        optimizer.report_loss(loss + torch.rand(()) / 10)
        optimizer.step()

    for name, kind, size in [("a", torch.optim.AdamW, 2), ("<b>", torch.optim.SGD, 6)]:
        monkeypatch.setattr(diloco, "__version__", f"0.{size}")
        model, address = torch.nn.Linear(4, 4), ",".join(shard.endpoint for shard in shards)
        optimizer = diloco.DiLoCoOptimizer(kind(model.parameters(), lr=size / 100), model, address, learner_id=name)
        (loader := diloco.data.ShareLoader(range(10**6), "lease", size, name="<img>")).attach(optimizer)
        learners.append((cleanup.enter_context(optimizer), iter(loader), size))
        for _ in range(4):
            step(*learners[-1])
    browser.open(url_of(shards[0]))
    wanted = ["The loss of '<b>' is 6", "optimizer: AdamW for 'a'; SGD for '<b>'.", "learning rate: 0.02 for 'a'; 0.06"]
    wanted += ["batch: 2 samples for 'a'; 6 samples", "the version of diloco: 0.2 for 'a'; 0.6"]

    def shows_all():
        for one in learners:
            step(*one)
        return all(text in "".join(browser.texts("#differences")) for text in wanted)

    until(shows_all, lambda: str(browser.texts("body")))
    assert re.fullmatch(r"The run has read [\d.]+% of its dataset '<img>'.", *browser.texts("#data"))
    assert "torch" not in browser.texts("#differences")[0] and browser.texts("img, b") == browser.complaints() == []
    (tmp_path / "notes.png").write_bytes(browser.screenshot())
