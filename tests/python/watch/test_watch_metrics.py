"""/metrics and the alert rules, with Debian's Prometheus."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from urllib.parse import quote, urlsplit

import torch
from launch import output_of
from launched import until
from watching import ODD_IDS, fetch, installed, two_shards, url_of

import diloco
from diloco._lab.testing import Process

RULES = Path(__file__).parents[3] / "examples" / "prometheus" / "alerts.yml"


def promtool(*words: object, text: str = "") -> None:
    output_of(installed("promtool"), *words, stdin=text)


def test_each_alert_fires_for_its_fault_and_not_for_a_healthy_run() -> None:
    promtool("check", "rules", "--lint-fatal", RULES)
    cases = Path(__file__).with_name("alerts_test.yml")
    promtool("test", "rules", cases)
    assert set(re.findall(r"alert: (\w+)", RULES.read_text())) == set(re.findall(r'="(Diloco\w+)', cases.read_text()))


def test_prometheus_scrapes_all_shards(syncer, process, cleanup, tmp_path) -> None:
    shards = two_shards(syncer, state_dir=tmp_path / "state")
    targets = [urlsplit(url_of(shard)).netloc for shard in shards]
    job = {"job_name": "diloco", "static_configs": [{"targets": targets}]}
    every = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    (tmp_path / "config").write_text(json.dumps({"global": every, "rule_files": [str(RULES)], "scrape_configs": [job]}))
    flags = [f"--config.file={tmp_path}/config", f"--storage.tsdb.path={tmp_path}/data"]
    server = process(Process, [installed("prometheus"), *flags, "--web.listen-address=127.0.0.1:0"], name="prometheus")

    losses = dict(zip(ODD_IDS, (2.5, -0.25, 0.0, math.inf), strict=True))
    address = ",".join(shard.endpoint for shard in shards)
    learners = []
    for name, loss in losses.items():
        model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
        learners.append(cleanup.enter_context(diloco.Learner(model, address, learner_id=name)))
        learners[-1].report_loss(loss)
        learners[-1].report(name, loss)

    def merged_everywhere():
        for one in learners:
            one.step(10)
        return all(shard["rounds_merged"] > 0 for shard in diloco.status(address)["shards"])

    until(merged_everywhere)
    api = re.search(r"address=(\S+)", server.wait_line('msg="Listening on"', stream="stderr")).group(1)
    server.wait_line("Server is ready", stream="stderr")

    def query(expression, *labels):
        rows = json.loads(fetch(f"http://{api}/api/v1/query?query={quote(expression)}")[1])["data"]["result"]
        return {tuple(row["metric"][label] for label in labels): row["value"][1] for row in rows}

    texts = dict(zip(ODD_IDS, ("2.5", "-0.25", "0", "NaN"), strict=True))
    expected = {(shard, name): text for shard in "01" for name, text in texts.items()}
    until(lambda: query("diloco_learner_loss", "shard", "learner") == expected, server.tail)
    until(lambda: query("diloco_figure", "name") == {(name,): text for name, text in texts.items()})
    tokens = str(sum(one.stats()["tokens"] for one in learners))
    until(lambda: query("diloco_run_tokens and diloco_rounds_total > 0", "shard") == {("0",): tokens, ("1",): tokens})
    until(lambda: query('ALERTS{alertname="DilocoLossNotFinite",shard="0"}', "learner") == {(ODD_IDS[3],): "1"})

    text = fetch(f"{url_of(shards[0])}metrics")[1]
    promtool("check", "metrics", text=text)
    sampled = set(re.findall(r"(?m)^(diloco_\w+)\{", text))
    assert set(re.findall(r"diloco_\w+", RULES.read_text())) <= sampled
    by_cause = {"diloco_refused_contributions_total", "diloco_discarded_fragment_tokens_total"}
    assert set(re.findall(r"# TYPE (\w+)", text)) - sampled <= by_cause
