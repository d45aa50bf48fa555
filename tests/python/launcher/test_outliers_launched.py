"""A corrupted learner in a launched run with two shards."""

import json
import re
import urllib.request

import pytest
from launch import SUPPORT
from launched import events, logs, until
from safetensors.torch import load_file

from diloco.cli.status import headlines


@pytest.mark.timeout(300)
def test_it_is_named_everywhere_and_the_model_stays_whole(program, tmp_path):
    out, script = tmp_path / "run", SUPPORT / "flipping_script.py"
    command = ["launch", "--shards", 2, "--preset", "auto", "--max-tokens", "2e7", "--out", out]
    launcher = program(*command, script, tmp_path, module="diloco")
    url = re.search(r"http://[\d.:]+", launcher.wait_line("http://", stream="stdout"))[0]

    def get(path):
        with urllib.request.urlopen(url + path) as reply:
            return reply.read().decode()

    def full_rounds():
        return sum(len(merge["members"]) == 2 for merge in events(out, "merge"))

    until(lambda: full_rounds() > 40, lambda: logs(out))
    (tmp_path / "flip").touch()
    launcher.wait_line("learner 'learner-1' is an outlier", stream="stdout")
    until(lambda: re.search(r'diloco_learner_outliers_total\{.*"learner-1".*\} [1-9]', get("/metrics")))
    assert "outliers: learner-1 (" in "\n".join(headlines("", json.loads(get("/status.json"))))

    def shown():
        rows = json.loads(get("/view.json"))["learners"]
        return [row["id"] for row in rows if any(state == "outlier" for _, state in row["timeline"])]

    assert until(shown) == ["learner-1"]
    before = full_rounds()
    until(lambda: full_rounds() > before + 16, lambda: logs(out))
    (tmp_path / "hurry").touch()
    assert launcher.wait() == 0, launcher.tail() + logs(out)
    launcher.wait_line("named as outliers: learner-1 (", stream="stdout")
    assert max(weights.abs().max() for weights in load_file(out / "model.safetensors").values()) < 10
    assert (out / "logs" / "learner-1.log").read_text().count("the global weights are taken again") == 1
