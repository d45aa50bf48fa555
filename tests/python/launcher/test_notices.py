"""What the launcher passes on of the lines that real syncers and learners log."""

import re

from light import layout_at, start_light
from raw_learner import hello_body
from zmtp import RawPeer, pack

from diloco._launcher.shell.notices import Notices

SCRIPT = """
import sys, torch, diloco
from diloco.logs import log_to_stderr
log_to_stderr()
for steps in (3, 14):
    with diloco.Learner(torch.nn.Linear(2, 2), sys.argv[1], learner_id="a") as learner:
        for _ in range(steps):
            learner.step(1)
print("the end", file=sys.stderr)
"""


def codes(lines):
    return re.findall(r"(?m) \[([a-z-]+)\]$", "\n".join(lines))


def test_a_warning_of_all_learners_is_summed_up_once_and_routine_is_left_out(program, nobody):
    script = program(nobody, code=SCRIPT)
    script.wait_line("the end")
    lines, notices = [f" 3%|#  | {line}" for line in script.stderr_lines], Notices()
    assert "syncer-away" in codes(lines) and codes(lines).count("never-joined") == 2
    for name in "abc":
        passed = list(notices.of_learner(name, lines, 0.0))
        assert all(text.startswith(f"{name} warning: ") for text in passed)
        assert "syncer-away" not in codes(passed) and codes(passed).count("never-joined") == 1
    _, *summary = notices.summary()
    assert codes(summary) == codes(passed) and all(line.startswith("- a and 2 others: ") for line in summary)
    assert not list(notices.of_learner("c", lines, 599.0))
    assert list(notices.of_learner("c", lines, 601.0)) == passed


def test_the_summary_has_the_last_total_of_dropped_steps():
    line, notices = "12:00:00 diloco WARNING [syncer] in all, about {} steps are lost [work-dropped]", Notices()
    lines = [line.format(steps) for steps in (86, 1548)]
    assert len(list(notices.warnings("syncer", lines, 0.0))) == 1
    assert "about 1548 steps" in list(notices.summary())[-1]


def test_shards_warn_once_for_each_name_and_only_quality_is_summed_up(syncer, process):
    running = syncer(merge_overrides="nothing=mean")
    start_light(process, running.endpoint)
    for name in ("w1", "w1", "w2"):
        with RawPeer(running.endpoint) as peer:
            layout = layout_at(running)
            peer.send("hello", pack(hello_body([*layout, layout[0] | {"name": name}], "other")), incarnation=1)
            peer.expect("reject")
    running.wait_line("'w2'")
    lines, notices = list(running.stderr_lines), Notices()
    passed = codes(notices.warnings("shard 0", lines, 0.0))
    assert (passed.count("unmatched-merge-rule"), passed.count("refused-layout")) == (1, 2)
    assert not list(notices.warnings("shard 1", lines, 0.0))
    assert codes(notices.summary()) == ["unmatched-merge-rule"]


def test_of_all_information_only_the_presets_choices_are_passed_on(syncer, process):
    running = syncer(preset="auto")
    start_light(process, running.endpoint, 9)
    running.wait_line("[preset-choice]")
    passed = [
        text for text in Notices().warnings("syncer", running.stderr_lines, 0.0) if text.startswith("syncer info: ")
    ]
    assert passed and codes(passed) == ["preset-choice"] * len(passed)


FAILS_WHILE_LEAVING = """
import os, signal, sys, torch, diloco
from diloco.learner import runtime_of
from diloco.logs import log_to_stderr
log_to_stderr()
diloco.leave_on_sigterm(60)
with diloco.Learner(torch.nn.Linear(2, 2), sys.argv[1], learner_id="a") as learner:
    runtime_of(learner).closing.at_close.callback(os.kill, os.getpid(), signal.SIGTERM)
    raise RuntimeError("a peer is gone")
"""


def test_last_words_are_passed_on_unless_the_learner_is_reported_as_dead(program, syncer):
    script = program(syncer().endpoint, code=FAILS_WHILE_LEAVING)
    lines = [script.wait_line("[error-at-exit]")]
    for has_died, passed in ((True, []), (False, ["error-at-exit"])):
        notices = Notices()
        assert not list(notices.of_learner("a", lines, 0.0))
        assert codes(notices.of_ending("a", 0.0, has_died=has_died)) == passed
