"""plan_restore() chooses a source for each part of a learner's state."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from diloco._checkpoint import released
from diloco._learner.recovery.plan import Live, Situation, StoredLearner, plan_restore, rank_sources

DONORS, SCRIPT = Live.DONORS, Live.SCRIPT
EXIT = StoredLearner("exit", "a", 100, [1, 20])
CURRENT = EXIT._replace(is_current=True)
SNAPSHOT = StoredLearner("snapshot", "a", 200, [2, 40], is_snapshot=True)
NAMED = SNAPSHOT._replace(is_named=True, version=[1, 5])
ORIGIN = SNAPSHOT._replace(is_current=True)
SYNC = StoredLearner("sync", "a", 150, [2, 50], has_optimizer=False)  # It has taken the step of a slower donor.
PEER = StoredLearner("peer", "b", 300, [2, 60])
PAST = StoredLearner("from before a take-over", "a", 900, [7, 90], of_this_timeline=False)
RELEASED = StoredLearner("released", "a", 250, SNAPSHOT.version)
ALONE, FAR = {"may_have_donors": False}, {"donors_are_far": True}


@pytest.mark.parametrize(
    ("stored", "facts", "plan"),
    [
        ([], {}, (DONORS, DONORS, [])),
        ([], ALONE, (SCRIPT, SCRIPT, [])),
        ([EXIT], {"run_is_new": True}, (SCRIPT, SCRIPT, [])),
        ([CURRENT, PEER], {}, (CURRENT, CURRENT, [CURRENT])),
        ([ORIGIN, SYNC], {}, (ORIGIN, ORIGIN, [ORIGIN])),
        ([EXIT, SNAPSHOT, SYNC], {}, (DONORS, DONORS, [SYNC, SNAPSHOT, EXIT])),
        ([EXIT, SNAPSHOT, SYNC], ALONE, (SNAPSHOT, SNAPSHOT, [SYNC, SNAPSHOT, EXIT])),
        ([EXIT, SYNC], FAR, (EXIT, DONORS, [SYNC, EXIT])),
        ([PEER], FAR, (PEER, DONORS, [])),
        ([PEER, SYNC], ALONE, (PEER, PEER, [SYNC])),
        ([PEER._replace(of_this_launch=True)], ALONE, (SCRIPT, SCRIPT, [])),
        ([PAST, SNAPSHOT], ALONE, (SNAPSHOT, SNAPSHOT, [SNAPSHOT, PAST])),
        ([RELEASED, SNAPSHOT], ALONE, (RELEASED, RELEASED, [RELEASED, SNAPSHOT])),
        ([NAMED], {}, (DONORS, DONORS, [])),
        ([NAMED, EXIT, SYNC], ALONE, (NAMED, NAMED, [SYNC, NAMED])),
        ([EXIT, SYNC], ALONE | {"resumed_at": 120}, (SCRIPT, SCRIPT, [SYNC])),
        ([EXIT, SYNC], {"resumed_at": 120}, (DONORS, DONORS, [SYNC])),
        ([EXIT, SYNC], ALONE | {"resumed_at": 5}, (EXIT, EXIT, [SYNC, EXIT])),
        ([EXIT, SYNC], FAR | {"resumed_at": 120}, (DONORS, DONORS, [SYNC])),
        ([EXIT], ALONE | {"loaded_at": 120}, (SCRIPT, SCRIPT, [EXIT])),
        ([EXIT], ALONE | {"loaded_at": 5}, (EXIT, EXIT, [EXIT])),
        ([CURRENT], {"loaded_at": 120}, (CURRENT, CURRENT, [CURRENT])),
    ],
)
def test_each_part_comes_from_its_best_source(stored, facts, plan):
    assert plan_restore(Situation("a", stored, **facts)) == plan_restore(Situation("a", stored[::-1], **facts)) == plan


def test_all_sources_are_ranked_by_age():
    stored = [EXIT, PEER, SYNC, SNAPSHOT, NAMED, CURRENT]
    ranked = rank_sources(Situation("a", stored, resumed_at=120))
    assert ranked == [CURRENT, DONORS, NAMED, SYNC, SNAPSHOT, PEER, SCRIPT, EXIT]


def test_a_state_of_a_release_without_versions_is_dated_by_its_step():
    assert released.with_versions([(250, ()), (200, [2, 40]), (300, [2, 60]), (5, ())]) == [
        [2, 40],
        [2, 40],
        [2, 60],
        [0, 0],
    ]


@given(
    st.lists(st.sampled_from([EXIT, CURRENT, SNAPSHOT, NAMED, ORIGIN, SYNC, PEER, PAST, RELEASED]), unique_by=id),
    st.booleans(),
)
def test_failures_lead_through_every_source_before_the_state_stays_fresh(stored, far):
    situation, tried = Situation("a", stored, donors_are_far=far), []
    while (plan := plan_restore(situation)).optimizer is not SCRIPT:
        assert plan.optimizer not in tried and PEER not in plan.own
        tried.append(plan.optimizer)
        left = [one for one in stored if one not in tried]
        situation = situation._replace(stored=left, may_have_donors=DONORS not in tried)
    assert len(tried) == 1 + sum(one.has_optimizer for one in stored) and SYNC not in tried
