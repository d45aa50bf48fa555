"""The parts of `--trainer` that need no launch."""

import ast
import inspect
import json
import math
import os
import pickle
import random
import re
import runpy
import sys
import threading
import time
import traceback
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest
import torch
from launch import output_of
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SubsetRandomSampler

import diloco
from diloco._base.display.status import Display, Progress, share_of_plan
from diloco._base.errors import Advised, log_warning, logger
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.state.results import best_model
from diloco._learner.data.identity import digests_of
from diloco._learner.parts.ranks import Ranks
from diloco._loop.share import share_of
from diloco.integrations._unchanged.__main__ import _drop_api_advice
from diloco.integrations._unchanged.devices import device_map_of_rank, explain_wrapper
from diloco.integrations._unchanged.loop.counter import RunCounter, refuse_annealing_by_index, run_counter
from diloco.integrations._unchanged.loop.source import Extent, training_loops
from diloco.integrations._unchanged.outputs import Outputs
from diloco.integrations._unchanged.turns import Turns


class FoundError(Exception):
    pass


def extent_of(folder, text, analyse=lambda loops: Extent(loops, 4)):
    """Runs a script up to its first batch. A bar stands for a new line, and each space after it for one level."""
    (file := folder / "loop.py").write_text(
        "import itertools, tqdm\nn, k, off = 0, 10, None\n" + text.replace("|", "\n")
    )
    plumbing = {"__name__": "accelerate", "FoundError": FoundError, "analyse": analyse, "find": training_loops}
    exec("def batches(): raise FoundError(find() and analyse(find())); yield", plumbing)
    with pytest.raises(FoundError) as found:
        runpy.run_path(str(file), {"loader": plumbing["batches"](), "a": mock.Mock()})
    return found.value.args[0]


MODULE = "import torch|class M(torch.nn.Module):| def fit(self, b): a.backward(b)|"
EPOCHS = "for e in range(3):| for i, b in enumerate(tqdm.tqdm(loader)):|  a.backward(b)|"


@pytest.mark.parametrize(
    ("text", "epochs", "batches", "may_stop"),
    [
        ("for b in loader: a.backward(b)", range(1), math.inf, False),
        ("def f():| for b in loader:|  a.backward(b)|for e in tqdm.trange(1, k + 1):| f()", range(10), math.inf, False),
        ("def f(b):| a.backward(b)|for e in range(k - 2, k):| for b in loader:|  f(b)", range(8, 10), math.inf, False),
        ("bar = tqdm.tqdm(range(k))|for e in bar:| for b in loader:|  a.backward(b)", range(10), math.inf, False),
        (EPOCHS + "  n += 1|  if n > k: break", range(3), 11, False),
        ("c = {'e': 2}|for e in range(c.get('e')):| for b in loader: a.backward(b)", range(2), math.inf, False),
        ("def f(b): a.backward(b)|c = {'f': f}|for b in loader: c['f'](b)", range(1), math.inf, False),
        (MODULE + "m = torch.nn.ModuleDict({'part': M()})|for b in loader: m.part.fit(b)", range(1), math.inf, False),
        (EPOCHS + "  if a.sync_gradients: n += 1|  if n >= k: break| if n >= k: break", range(3), 40, False),
        (EPOCHS + "  if (i + 1) % 2 == 0: n += 1|  if n == k: break", range(3), 20, False),
        (EPOCHS + "  n += 1|  if off and n >= off: break", range(3), math.inf, False),
        (EPOCHS + " if a.is_worse(): break", range(3), math.inf, True),
        ("for i, b in enumerate(loader):| if i >= k: break| a.backward(b)", range(1), 10, False),
        ("for i, b in enumerate(loader):| a.backward(b)| if i >= k: break", range(1), 11, False),
    ],
)
def test_the_length_of_a_loop_is_read_from_its_source(tmp_path, text, epochs, batches, may_stop):
    extent = extent_of(tmp_path, text)
    assert (extent.epochs, extent.batches, bool(extent.early_exits)) == (epochs, batches, may_stop)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("while n < k:| for b in loader:|  a.backward(b)", "expected `for batch in loader`"),
        ("for b in itertools.islice(loader, 5):| a.backward(b)", "expected `for batch in loader`"),
        ("some = itertools.islice(loader, 5)|for b in some:| a.backward(b)", "expected `for batch in loader`"),
        ("def f():| while True:|  yield from loader|for b in f():| a.backward(b)", None),
        (EPOCHS + "  if i > k: break", "expected a limit"),
        (EPOCHS + "  n += 1| if n > k: break", "in the loop over the batches too"),
        (EPOCHS + "  n += len(b)|  if n > k: break", "depends on `len"),
        (EPOCHS + "  n += 1|  if n > a.ask(): break", "cannot tell the value"),
        (EPOCHS + "  for g in a.param_groups: g['lr'] = n", "sets the learning rate"),
        ("for e in range(k):| a.backward(next(loader))", None),
        ("for e in range(k):| for b in loader: print(b)| a.backward(b)", None),
    ],
)
def test_another_loop_is_refused_or_not_taken_for_the_training(tmp_path, text, why):
    if why is None:
        assert not extent_of(tmp_path, text)
    else:
        with pytest.raises(ValueError, match=f"(?s){why}.*diloco.DiLoCoOptimizer"):
            extent_of(tmp_path, text)


@pytest.mark.parametrize(
    "line",
    [
        "spy.get().strip()",
        "spy.part.strip()",
        "spy.other.strip()",
        "spy[0]()",
        "ceil(1).strip()",
        "n += 1|  if n > spy.get(): break",
        "n += 1|  if n > spy.get().size: break",
        "n += 1|  if n > spy.other(): break",
    ],
)
def test_analysing_a_loop_calls_none_of_its_code(tmp_path, line):
    spy = f"def ceil(*_): open({str(tmp_path / 'called')!r}, 'w')|"
    spy += "methods = dict.fromkeys('get __getattr__ __getitem__'.split(), ceil)|"
    spy += "spy = type('Spy', (), dict(methods, part=property(ceil)))()|"
    with pytest.raises(ValueError) if "break" in line else nullcontext():
        assert extent_of(tmp_path, f"{spy}{EPOCHS}  {line}").epochs == range(3)
    assert not (tmp_path / "called").exists()


CONFIGURATION = """
import functools, math
class Sections(dict):
    def __getattr__(self, name):
        try:
            value = self[name]
        except KeyError:
            raise AttributeError(name)
        return Sections(value) if isinstance(value, dict) else value

class Plan:
    given, samples = None, 55
    @property
    def steps(self):
        "Those of an epoch."
        if self.given is not None and self.given > 0:
            return self.given
        return math.ceil(self.samples / self.batch())
    @functools.cached_property
    def twice(self):
        return 2 * self.steps
    def batch(self, size=8):
        return size
    @property
    def total(self):
        print("A stage has two parts.")
        return sum(part for part in (3, 4))
plan, sections = Plan(), Sections(train={"steps": 7})
"""


@pytest.mark.parametrize(
    "limit",
    ["plan.steps", "plan.twice // 2", "plan.total", "sections.train.steps", "sections.get('other', off) or k - 3"],
)
def test_a_limit_may_be_a_property_or_an_entry_of_a_configuration(tmp_path, limit):
    assert extent_of(tmp_path, f"{CONFIGURATION}{EPOCHS}  n += 1|  if n >= ({limit}): break").batches == 7


SAVES = "  n += 1|  if n % k == 0: a.save_state(f'step_{n}')|"


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        (SAVES, ({10}, 1)),
        (SAVES + "  if (i + 1) % 3 == 0 or off and n % off == 0 or n == 25: print('%d' % n)", ({10, 25}, 1)),
        (SAVES + "  if n % 5 == 0: print(loss / 5)", ({5, 10}, 5)),
        (SAVES + "  if n % 2 == 0: a.step(), a.zero_grad()", ({2, 10}, 2)),
        (SAVES + "  log(n)", ({4, 10}, 1)),
        (SAVES + "  log_every(n, 4)", None),
        (SAVES + "  print(loss / n)", None),
        (SAVES + " n = k if e else 0", None),
        (SAVES + "  if n in [3, 4]: print(n)", None),
        ("  n += 1|  if n % k == 0: print(n)", None),
    ],
)
def test_only_a_counter_of_checkpoints_whose_uses_are_known_follows_the_run(tmp_path, lines, found):
    functions = "def log(step):| return step % 4|def log_every(step, every):| return step % every|"
    counter = extent_of(tmp_path, functions + EPOCHS + lines, lambda loops: run_counter(loops, ["n"]))
    assert counter == (found and ("n", *found))


@pytest.mark.parametrize(
    ("lines", "can_move", "outcome"),
    [
        ("  a.loss(min(1, n / k))", True, "moves"),
        ("  weight = 0.9 ** n|  a.loss(weight)", True, "moves"),
        ("  a.loss(beta(1, step=n))", True, "moves"),
        ("  a.loss(math.log(n))", True, "moves"),
        ("  if n > k * k: a.unfreeze()", True, "moves"),
        ("  a.loss(n / k)", False, "refused"),
        ("  a.loss(n / k), print(a.total / n)", True, "refused"),
        ("  a.loss(e + i / k)", True, "refused"),
        ("  speed = n * 8 / a.elapsed|  print(speed, 100 * i / k, a.total / n), a.log({'n': n / k})", False, None),
        ("  if n > 10 and (i + 1) % 2 == 0: a.evaluate(n, e * k + i)|  if n >= 500: break", False, None),
    ],
)
def test_a_value_that_a_loop_anneals_follows_the_run_or_is_refused(tmp_path, lines, can_move, outcome):
    def analyse(loops):
        refuse_annealing_by_index(loops[0], lambda one: ast.unparse(one) == "k", has_epochs=True)
        return run_counter(loops, ["n"], can_move=can_move)

    text = f"def beta(top, step): return top * step / k|{EPOCHS}  n += 1|{lines}"
    with pytest.raises(ValueError, match=r"`.* / k.*` would follow") if outcome == "refused" else nullcontext():
        assert bool(extent_of(tmp_path, text, analyse)) == (outcome == "moves")


@pytest.mark.parametrize(("periods", "stride"), [({50}, 1), ({2, 50, 70}, 1), ({5, 50}, 5)])
@pytest.mark.parametrize("learners", [1, 3, 8])
def test_a_counter_that_follows_the_run_comes_to_every_checkpoint(periods, stride, learners):
    counter, counts = RunCounter("n", frozenset(periods), stride), [0]
    for step in range(1000 // learners):
        counts.append(counter.before_step(counts[-1], step * learners) + 1)
        assert 0 <= (step + 1) * learners - counts[-1] < (2 * len(periods) + stride) * learners
    assert all({*range(period, 900, period)} < {*counts} for period in periods if period >= 50)
    assert all((count - own) % stride == 0 for own, count in enumerate(counts))


def test_learners_divide_a_samplers_batches_whatever_their_random_state():
    def epochs(index):
        sampler = SubsetRandomSampler(range(0, 48, 2), torch.Generator().manual_seed(index))
        loader = share_of(DataLoader(range(48), 3, sampler=sampler), (index, 2), 0, (0, 1))
        return [torch.cat(list(loader)).tolist() for _ in range(2)]

    first, second = (ours + theirs for ours, theirs in zip(epochs(0), epochs(1), strict=True))
    assert first != second and sorted(first) == sorted(second) == list(range(0, 48, 2))


def test_a_plain_batch_sampler_is_divided_by_sample_and_an_erratic_one_is_refused():
    class Plain(BatchSampler):
        pass

    class Erratic(BatchSampler):
        def __iter__(self):
            return ([random.SystemRandom().randrange(48)] for _ in range(len(self)))

    def shared(kind):
        return share_of(
            DataLoader(range(48), batch_sampler=kind(RandomSampler(range(48)), 3, False)), (0, 2), 0, (0, 1)
        )

    assert shared(Plain).state_dict()["samples"] == 48
    with pytest.raises(ValueError, match="the same batches"):
        shared(Erratic)


def test_log_probabilities_that_a_gpu_has_computed_do_not_identify_the_data():
    def digests(word, logps):
        return digests_of([{"prompt_ids": [word, n], "ref_chosen_logps": logps} for n in range(9)], None, {})

    assert digests(1, -10.1) == digests(1, -10.4) != digests(2, -10.1)


def test_a_folder_has_the_last_learners_files_beside_the_users(tmp_path):
    (wanted := tmp_path / "tuned").mkdir()
    for name in ("notes", "model"):
        (wanted / name).write_text("user")
        os.utime(wanted / name, (1, 1))
    learners = {name: Outputs(tmp_path / name, tmp_path / "copies") for name in "ab"}
    for name, outputs in learners.items():
        (own := Path(outputs.redirect(str(wanted)), f"checkpoint-{name}")).mkdir(parents=True)
        for file in (own / "state", own.parent / "model", own.parent / "config"):
            file.write_text(name)
            os.utime(file, (2, 2))
    learners["b"].publish()
    (wanted / "config").write_text("script")
    assert learners["a"].publish() == [wanted]
    found = {str(file.relative_to(wanted)): file.is_dir() or file.read_text() for file in wanted.rglob("*")}
    assert found == {"notes": "user", "model": "a", "config": "script", "checkpoint-a": True, "checkpoint-a/state": "a"}
    assert (tmp_path / "b/tuned/config").read_text() == "b"
    assert learners["a"].place_of_copy(tmp_path / "a/tuned/checkpoint-a") == wanted / "checkpoint-a"


def files_in(folder):
    return {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*") if file.is_file()}


def test_a_learner_finds_the_scripts_files_and_replaces_only_what_the_script_would(tmp_path, monkeypatch):
    monkeypatch.setattr("diloco.integrations._unchanged.outputs._SMALL_BYTES", 4)
    before = dict.fromkeys(["checkpoint-20/a", "checkpoint-48/a", "checkpoint-48/b", "final/a", "final/b"], "user")
    before |= {"log": "user", "notes": "user", "weights": "the user's", "step_70.pt": "the user's"}
    for name, text in before.items():
        (file := tmp_path / "tuned" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text), os.utime(file, (1, 1))
    outputs = Outputs(tmp_path / "a", tmp_path / "copies")
    own = Path(outputs.redirect(str(wanted := tmp_path / "tuned")))
    assert {name: (own / name).read_text() for name in before} == before and outputs.publish() == []
    outputs.before_checkpoint(str(own), 30)
    assert [one.name for one in own.glob("checkpoint-*")] == ["checkpoint-20"]
    saved = dict.fromkeys(["checkpoint-48/a", "final/a", "weights", "step_70.pt"], "run")
    for name in saved:
        outputs.before_saving(own / name)
        (own / name).parent.mkdir(exist_ok=True), (own / name).write_text("run")
    with (own / "log").open("a") as log:
        log.write(", run")
    absent = Outputs(tmp_path / "c", tmp_path / "copies")
    Path(absent.redirect(str(wanted)), "result").write_text("run")
    assert files_in(wanted) == before and (own / "final/b").read_text() == "user"
    outputs.publish(), Outputs(tmp_path / "a", tmp_path / "copies").redirect(str(wanted)), outputs.publish()
    aside = {f"earlier-{name}": before.pop(name) for name in ("checkpoint-48/a", "checkpoint-48/b", "step_70.pt")}
    assert files_in(wanted) == before | aside | saved | {"log": "user, run"}
    other = Path(Outputs(tmp_path / "b", tmp_path / "copies").redirect(str(wanted)))
    assert [one.name for one in other.glob("checkpoint-*")] == ["checkpoint-20"]
    absent.publish()
    assert files_in(wanted).keys() >= before.keys() | {"result"}


def test_a_checkpoint_that_cannot_be_linked_is_refused(tmp_path, monkeypatch):
    (tmp_path / "tuned/checkpoint-20").mkdir(parents=True)
    monkeypatch.setattr(Path, "symlink_to", mock.Mock(side_effect=PermissionError))
    with pytest.raises(ValueError, match="symbolic links"):
        Outputs(tmp_path / "a", tmp_path / "copies").redirect(str(tmp_path / "tuned"))


def test_the_closing_line_names_the_best_models_copy_if_there_is_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (run := RunDirectory(tmp_path / "run")).script_results.mkdir(parents=True)
    run.lock_file.touch()
    for name, loss in (("a", 0.5), ("b", 0.75)):
        (tmp_path / name).mkdir()
        best = {"path": name, "copy": str(tmp_path / f"tuned-{name}"), "metric": "loss", "value": loss, "cost": loss}
        (run.script_results / f"{name}.json").write_text(json.dumps({"best": best}))
    (tmp_path / "tuned-b").mkdir()
    assert best_model(run) == "The best model is in a, with loss 0.5."
    (tmp_path / "tuned-a").mkdir()
    assert best_model(run) == "The best model is in tuned-a, with loss 0.5."
    (run.script_results / "c.json").write_text('{"best": {"path": "b", "metric": "loss", "value": 0.25, "cost": 0.25}}')
    os.utime(run.script_results / "c.json", (1, 1))
    assert "0.25" not in best_model(run)
    assert re.search("in b, with loss 0.25.* whose best has 0.5", best_model(run, is_repeat=True))
    (run.script_results / "a.json").unlink(), (run.script_results / "b.json").unlink()
    assert "The first learner has not named its best" in best_model(run, is_repeat=True)


def test_only_one_learner_saves_at_a_time(tmp_path):
    def save(name):
        with Turns(tmp_path, name, is_leader=True, goes_last=True).briefly():
            order.append(name), time.sleep(0.1), order.append(name)

    order, threads = [], [threading.Thread(target=save, args=(name,)) for name in "abc"]
    for method in (threading.Thread.start, threading.Thread.join):
        list(map(method, threads))
    assert len(order) == 6 and order[::2] == order[1::2]


def test_a_turn_lasts_until_all_ranks_have_ended(tmp_path):
    first, second, other = (
        Turns(tmp_path, name, is_leader=leads, goes_last=False) for name, leads in zip("aab", (1, 0, 1), strict=True)
    )
    of_second = Ranks()
    of_second.rank = 1
    first.take(Ranks()), second.take(of_second), first.close()
    assert not other._try_to_take()
    second.close()
    assert other._try_to_take()
    other.close()


def test_a_script_that_reads_its_model_through_ddp_gets_the_remedy():
    wrapper = DistributedDataParallel.__new__(DistributedDataParallel)
    torch.nn.Module.__init__(wrapper)
    with pytest.raises(AttributeError) as raised:
        _ = wrapper.config
    explain_wrapper(raised.value)
    printed = "".join(traceback.format_exception_only(raised.value))
    assert all(word in printed for word in ("model.module.config", "--ranks 1"))


def test_the_common_seed_reaches_the_gpus(tmp_path):
    seeding = "mock.patch('torch.cuda.manual_seed_all', print).start(); script.UnchangedScript(is_first=True)"
    imports = "from unittest import mock; from diloco.integrations._unchanged import script"
    variables = {"DILOCO_LEARNER_DIR": str(tmp_path / "learners/learner-0"), "DILOCO_SHARE": "0/1"}
    assert output_of(sys.executable, "-c", f"{imports}; {seeding}", env=variables).split() == ["42"]


def test_each_rank_loads_onto_its_own_gpu(monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "3")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert list(map(device_map_of_rank, ["auto", {"": 0}, None, "cpu"])) == [{"": 3}, {"": 3}, None, "cpu"]


@pytest.mark.parametrize("is_unchanged", [False, True])
def test_only_a_script_that_calls_diloco_gets_advice_on_its_arguments(caplog, monkeypatch, is_unchanged):
    monkeypatch.setattr(logger, "filters", [_drop_api_advice] if is_unchanged else [])
    log_warning("same-data", Advised("%d differ", "; pass share="), 2)
    log_warning("same-data", "[%s] %s", "a", pickle.loads(pickle.dumps(Advised("one", " (name=)", " differs"))))
    assert caplog.messages == (
        ["2 differ [same-data]", "[a] one differs [same-data]"]
        if is_unchanged
        else ["2 differ; pass share= [same-data]", "[a] one (name=) differs [same-data]"]
    )


# Only a program that calls diloco itself gets the messages of these modules that name arguments.
FOR_CALLERS = {"leased", "unattached", "positions", "recover", "placing", "_recover", "_share", "_tokens", "lightning"}


def test_advice_that_names_an_argument_is_a_field_of_its_message():
    calls = (diloco.Learner, diloco.data.ShareLoader, diloco.Learner.recover, diloco.Learner.close)
    names = {name for call in calls for name in inspect.signature(call).parameters} - {"seed", "shuffle"}
    advice, root = re.compile(rf"[.;] .*\b({'|'.join(names)})="), Path(diloco.__file__).parent
    in_a_field, in_the_text = [], []
    for file in [one for folder in ("_learner", "_model", "integrations") for one in (root / folder).rglob("*.py")]:
        nodes = list(ast.walk(ast.parse(file.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for text in [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]:
            if advice.search(str(text)) and file.stem not in FOR_CALLERS:
                (in_a_field if text[0] in ".;," else in_the_text).append(text)
    assert in_a_field and in_the_text == []


@pytest.mark.parametrize(("states", "share"), [(("gone", "live"), 0.5), (("gone", "gone"), 0.25)])
def test_the_plan_of_a_learner_that_has_left_counts_only_if_all_have_left(states, share):
    plans = zip(states, ("2,000", "1,000"), strict=True)
    learners = [{"state": state, "script": {"planned samples": samples}} for state, samples in plans]
    assert share_of_plan({"learners": learners, "data": [{"read": [0, 500]}]}) == share


def test_a_run_in_epochs_shows_the_time_left(capsys):
    display, learners = Display(), [{"state": "live", "script": {"planned samples": "1,000"}}]
    for second in (0, 20, 30):
        share = share_of_plan({"learners": learners, "data": [{"read": [0, 20 * second]}]})
        with mock.patch("time.monotonic", return_value=second):
            display.show(Progress(1 + second, of_plan=share), [])
    assert re.search(r" 20(\.0)? s left", capsys.readouterr().out)
