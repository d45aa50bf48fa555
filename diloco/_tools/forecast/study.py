"""What the samples of several learners are worth, estimated from the small models of docs/results/quality.md."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Sequence
from typing import NamedTuple

LEARNERS = 1, 2, 8, 16
LINKS = 0.0, 8.0, 24.0, 64.0, 160.0  # the steps in which a learner's link carries the model in bf16
_HOPELESS = 900.0  # On such a link the study's runs end before their second sync, and gain next to nothing.
_LONGEST_STEPS = 480  # of a learner in the study
_SHORT_STEPS = 100  # A script with fewer is like the short ones.


class Script(NamedTuple):
    """The speed-ups at equal loss of one script, which makes so many steps alone."""

    steps: int
    by_learners: tuple[float, ...]  # from two on, on free links
    by_link: tuple[float, ...] = ()  # of eight learners


PANEL = {
    "lora": Script(160, (2.1, 7.1, 9.5), (7.1, 5.9, 5.6, 4.6, 3.1)),
    "full": Script(160, (2.1, 7.9, 10.5), (7.5, 7.0, 5.6, 3.5, 2.2)),
    "bert": Script(320, (2.1, 8.0, 10.9), (8.3, 6.4, 5.1, 4.4, 3.4)),
    "bert-hot": Script(320, (1.8, 5.9, 7.0), (5.9, 4.3, 3.6, 3.0, 2.0)),
    "llama": Script(1280, (3.4, 11.1, 17.2), (11.3, 10.5, 9.6, 7.8, 6.6)),
    "llama-hot": Script(1280, (2.8, 8.1, 11.7), (8.1, 7.2, 6.7, 5.4, 3.5)),
    "lstm": Script(1280, (4.0, 12.2, 14.7), (12.2, 11.0, 8.9, 6.2, 3.1)),
    "convnet": Script(1280, (2.2, 6.7, 7.6), (6.4, 5.5, 4.2, 3.7, 2.8)),
    "denoiser": Script(1280, (3.5, 9.9, 14.6), (9.8, 8.8, 6.5, 5.8, 4.0)),
}
SHORT = {
    "short-lora": Script(60, (2.2, 7.3, 8.7)),
    "short-full": Script(60, (2.7, 8.0, 11.4)),
    "dpo": Script(60, (2.0, 5.7, 12.0)),
    "classifier": Script(60, (2.1, 5.8, 5.2)),
    "gpt2-lora": Script(60, (1.9, 5.0, 5.9)),
    "minilm": Script(60, (2.2, 4.9, 6.0)),
    "pythia-70m": Script(60, (2.2, 5.3, 6.5)),
    "reranker": Script(60, (2.0, 5.1, 8.1)),
}


def speed_ups(learners: float, link_steps: float, steps: float) -> tuple[float, float]:
    """Returns the range of the speed-up at equal loss, for a script that makes so many `steps` alone.

    It spans the study's scripts without the best and the worst, and ends at `learners`. A link counts by its share of
    a learner's steps, so a longer run suffers less. The lower end gives no credit for more steps than the study's
    longest runs have. The study has no links for its short scripts, so the worse of them get the panel's worse links.
    """
    alike = SHORT if steps < _SHORT_STEPS else PANEL
    gains = [_between(LEARNERS, (1.0, *one.by_learners), learners) - 1 for one in alike.values()]

    def ranked(own_steps: float, rank: int) -> float:
        kept = [_kept_on_link(one, link_steps * (one.steps / 8) / own_steps) for one in PANEL.values()]
        if alike is SHORT:
            return min(learners, 1 + sorted(gains)[rank] * sorted(kept)[rank])
        return min(learners, 1 + sorted(gain * share for gain, share in zip(gains, kept, strict=True))[rank])

    return ranked(min(steps / learners, _LONGEST_STEPS), 1), ranked(steps / learners, -2)


def _kept_on_link(script: Script, link_steps: float) -> float:
    """Returns the share of its gain on free links that the script keeps on such a link."""
    return (_between((*LINKS, _HOPELESS), (*script.by_link, 1.0), link_steps) - 1) / (script.by_link[0] - 1)


def _between(places: Sequence[float], values: Sequence[float], place: float) -> float:
    """Interpolates in the logarithm of 1 + place, and holds the last value beyond the last place."""
    after = bisect(places, place)
    if after == len(places):
        return values[-1]
    low, high, at = map(math.log1p, (places[after - 1], places[after], place))
    return values[after - 1] + (values[after] - values[after - 1]) * (at - low) / (high - low)
