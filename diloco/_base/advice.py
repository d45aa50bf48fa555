"""Fits messages to a script that runs under `--trainer`, which calls nothing of diloco and so can pass it nothing."""

from __future__ import annotations

import re

_OF_THE_API = re.compile(
    r"\b(share|identity|name|per_rank|ranks|masters|island|tokens|snapshot|own|recover|finish)="
    r"|\b(flush_s|meet_s|patience_s|join_timeout_s|give_up_after_s|local_buffers|main_input_name|learner_id)\b"
    r"|\b(ShareLoader|ProgressLR|DiLoCoOptimizer|DiLoCoCallback|global_state_dict|add_tokens|recover\()"
)
_CLAUSE = re.compile(r"(?=\. |; |, or |, and if )")
_MESSAGE = re.compile(r"(.*?)(\.?(?: \[[a-z-]+\])?)", re.DOTALL)


def for_unchanged_script(message: str) -> str:
    """Leaves out the advice that needs diloco's Python interface. What has happened comes first, and stays."""
    parts = _MESSAGE.fullmatch(re.sub(r" \((flush_s|give_up_after_s|masters=)\)|flush_s = ", "", message))
    assert parts is not None
    kept, *clauses = _CLAUSE.split(parts[1])
    follows_advice = False
    for clause in clauses:
        follows_advice = bool(_OF_THE_API.search(clause)) or (follows_advice and clause.startswith(", or "))
        kept += "" if follows_advice else clause
    return kept + parts[2]
