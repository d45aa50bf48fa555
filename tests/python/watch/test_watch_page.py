"""The syncer's page in Debian's headless Chromium."""

from __future__ import annotations

import re

from browser import Browser
from launched import until
from watching import ODD_IDS, installed, two_shards, url_of


def test_an_open_page_follows_a_sharded_run_while_a_learner_is_killed(syncer, learner, cleanup, tmp_path) -> None:
    browser = Browser(installed("chromium-headless-shell"), tmp_path / "profile")
    cleanup.callback(browser.close)
    shards = two_shards(syncer, preset="pretrain", max_tokens=10**8, run_id="<b>run</b>")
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
    shows(lambda: column(2) == ["training"] * 4 and "–" not in "".join(column(5) + column(7)))  # noqa: RUF001
    shows(lambda: all(re.match(r"[\d.,]*[1-9]", value) for value in browser.texts("#charts strong")))
    assert sorted(column(1)) == sorted(ODD_IDS) and browser.texts("img, b") == []
    assert browser.texts("#run") == ["<b>run</b>"]
    assert "4 training · 2 of 2 syncer shards" in browser.texts("#summary")[0]
    assert re.match(r"[\d,]+ of 100,000,000 tokens \([\d.]+%\), .* left", browser.texts("#tokens")[0])
    assert re.fullmatch(r"The preset has chosen .*iso_gain = 3, outer_lr = 0\.\d.*", browser.texts("#fitted")[0])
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
