"""The copies of a large launched learner: what is rounded, what stays exact, and what is never copied."""

import shutil
from pathlib import Path

import pytest
import torch
from described import describe_launch
from recovering import assert_equal, meanwhile

import diloco
from diloco._base import footprint
from diloco._checkpoint.store import Store, Writer
from diloco._learner.recovery import donor
from diloco._learner.recovery.rounded import rounded_entries
from diloco._learner.recovery.save import Copies
from diloco._loop.handle import LearnerHandle
from diloco._model.state.serialise import Rounded, as_bytes, pack, stream, unpack
from diloco.learner import runtime_of


@pytest.fixture(autouse=True)
def large(monkeypatch):
    monkeypatch.setattr(footprint, "LARGE", 1)
    describe_launch(monkeypatch, is_launched=True)


def rounded(moments):
    return {
        name: {key: one if key == "step" else one.bfloat16().float() for key, one in own.items()}
        for name, own in moments.items()
    }


def test_only_running_averages_are_rounded():
    third = torch.full((3,), 1 / 3)
    own = {"inner/exp_avg": third, "exp_avg_sq": third.double(), "master": third, "momentum_buffer": None}
    stored = unpack(as_bytes(pack(rounded_entries({"w": own}))))
    assert_equal(stored["moments"]["w"], own | {"inner/exp_avg": third.bfloat16()})
    assert stored["rounded"] == {"w": ["inner/exp_avg"]}


def test_a_consumed_tensor_gives_back_its_own_pages_and_no_others():
    values = torch.ones(300_000)
    assert unpack(as_bytes(pack(Rounded(values[7:-7], is_consumed=True)))).all()
    assert values[:7].all() and values[-7:].all() and not values[100_000:200_000].any()


def test_a_stream_is_stored_without_a_whole_copy_and_a_broken_one_leaves_nothing(tmp_path):
    tree = [torch.ones(3).bool(), torch.empty(0), torch.tensor(2.0), torch.ones(1, 5)[:, 0]]
    tree += [torch.randn(500, 100).T, torch.randn(600, 1000).bfloat16()]
    writer, (size, pieces) = Writer(store := Store(tmp_path), "a", "one"), stream(tree)

    def changing():
        """Each tensor is read only when its turn has come, so the file has what it was changed to until then."""
        for piece in pieces:
            yield piece
            if len(piece) == tree[-2].nbytes:
                tree[-1].add_(1)

    writer.commit(1, {"all": changing()}, {})
    with pytest.raises(ZeroDivisionError):
        writer.commit(2, {"all": (bytes(1 // n) for n in (1, 0))}, {})
    (file,) = tmp_path.glob("*/*.safetensors*")
    assert file.read_bytes() == as_bytes(pack(tree)) and file.stat().st_size == size
    assert [one.fault() for one in store.checkpoints()] == [""]


def test_a_snapshot_gives_back_rounded_moments_and_unmerged_work(syncer, trainer, tmp_path):
    old = syncer(max_carry_steps=10**6)
    diloco.ctl(old.endpoint, "pause")
    (first := trainer(old, "a", join_timeout_s=100)).recover()
    while not old.status()["run_tokens"]:
        first.step()
    meanwhile(lambda: diloco.snapshot(old.endpoint, tmp_path / "s"), first.idle)
    new = syncer(options=["--from-snapshot", str(tmp_path / "s")], max_carry_steps=10**6)
    diloco.ctl(new.endpoint, "pause")
    (second := trainer(new, "a", join_timeout_s=100)).recover(snapshot=tmp_path / "s")
    assert_equal(second.moments(), rounded(first.moments()))
    for name, anchor in first.opt.learner.anchor_state_dict().items():
        work = anchor - first.model.get_parameter(name)
        assert work.any() and torch.equal(second.model.get_parameter(name), anchor - work.bfloat16())


def test_a_snapshot_of_a_lockstep_run_is_exact(syncer, trainer, tmp_path, monkeypatch):
    describe_launch(monkeypatch, lockstep=True)
    live = syncer(mode="lockstep", sync_every=4)
    (one := trainer(live, "a", join_timeout_s=100)).train_until_merged()
    meanwhile(lambda: diloco.snapshot(live.endpoint, tmp_path / "s"), one.idle)
    assert_equal(unpack(tmp_path / "s/learner-0-part-0.safetensors")["moments"], one.moments())
    with LearnerHandle(one.opt).saving():
        assert runtime_of(one.opt.learner).copies is Copies.ON_THE_HOST


def test_a_joined_site_copies_its_moments_only_for_a_snapshot_that_asks(syncer, trainer, tmp_path, monkeypatch):
    monkeypatch.setenv("DILOCO_RUN_ID", "a")
    describe_launch(monkeypatch, run_dir=str(tmp_path / "timeline-a"))
    monkeypatch.setattr(donor, "rounded_entries", lambda moments: copied.append(1) or rounded_entries(moments))
    live, copied = syncer(sync_every=4), []
    (one := trainer(live, "lyon.a", join_timeout_s=100)).train_until_merged()
    meanwhile(lambda: diloco.snapshot(live.endpoint, tmp_path / "own", learners="learner-*"), one.idle)
    merged = one.opt.stats()["contributions_merged"]
    while live.status()["snapshot"]["held"] or one.opt.stats()["contributions_merged"] < merged + 8:
        one.step()
    assert not copied
    meanwhile(lambda: diloco.snapshot(live.endpoint, tmp_path / "all"), one.idle)
    stored = unpack(tmp_path / "all/learner-0-part-0.safetensors")["moments"]
    torch.testing.assert_close(stored, rounded(one.moments()), rtol=0, atol=0, check_dtype=False)


def test_a_rounded_sample_opens_and_the_state_at_the_end_is_exact(syncer, trainer, tmp_path, monkeypatch):
    describe_launch(monkeypatch, run_dir=str(tmp_path))
    live = syncer(mode="lockstep", sync_every=4)
    with (first := trainer(live, "a", join_timeout_s=100)).opt:
        first.train_until_merged()
    states = shutil.copytree(Path(__file__).parents[2] / "released/rounded-1", tmp_path / "state/learners/a")
    stored = unpack(Store(states).checkpoints()[0].objects("optimizer")[0].file.read_bytes())["moments"]
    (second := trainer(live, "a", join_timeout_s=100)).recover()
    assert_equal(second.moments(), rounded(stored))
    second.train_until_merged()
    second.opt.close(finish=True)
    (third := trainer(live, "a", join_timeout_s=100)).recover()
    assert_equal(third.moments(), second.moments())


@pytest.mark.parametrize("lockstep", [True, False])
def test_a_silent_syncer_does_not_change_whether_copies_are_exact(nobody, monkeypatch, lockstep):
    describe_launch(monkeypatch, lockstep=lockstep)
    with diloco.Learner(torch.nn.Linear(2, 2), nobody, join_timeout_s=0) as learner:
        assert runtime_of(learner).replica.state.economises == (not lockstep)
