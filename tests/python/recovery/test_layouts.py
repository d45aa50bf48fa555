"""Whatever is restored has the values, strides and dtype that it had."""

import io
from contextlib import ExitStack

import pytest
import torch
from described import describe_launch
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from recovering import meanwhile

import diloco


class Narrow(torch.optim.Optimizer):
    """It keeps state in other dtypes than its parameters', and its zero_grad() is that of DeepSpeed and Apex."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    def zero_grad(self):
        super().zero_grad()

    def step(self):
        for one in self.param_groups[0]["params"]:
            if one.grad is not None:
                self.state[one] = {"mean": one.grad.bfloat16(), "signs": (one.grad > 0).int() * 100_001}


OPTIMIZERS = {
    "fused adam": lambda p: torch.optim.AdamW(p, fused=True, amsgrad=True),
    "foreach nadam": lambda p: torch.optim.NAdam(p, foreach=True),
    "sgd": lambda p: torch.optim.SGD(p, momentum=0.9),
    "adagrad": torch.optim.Adagrad,
    "rprop": torch.optim.Rprop,
    "narrow": Narrow,
}
CHANNELS_LAST = [0, 2, 3, 1]


class Incarnation:
    def __init__(self, run, name, order, dtype, kind):
        shape = range(2, 2 + len(order))
        self.weight = torch.nn.Parameter(torch.empty_permuted(tuple(shape), order, dtype=dtype).normal_())
        self.model = torch.nn.ParameterList([self.weight])
        inner = OPTIMIZERS[kind]([self.weight])
        self.optimizer = diloco.DiLoCoOptimizer(inner, self.model, run.endpoint, learner_id=name, tokens=lambda: 1)
        self.average = {"weights": [self.weight.detach().clone()]}
        self.state_dict, self.load_state_dict = self.average.copy, self.average.update


@pytest.mark.parametrize("source", ["donor", "last stop", "checkpoint"])
@settings(max_examples=12, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@example(CHANNELS_LAST, torch.float32, "fused adam")
@example([1, 0], torch.bfloat16, "narrow")
@given(
    st.integers(1, 5).flatmap(lambda dimensions: st.permutations(range(dimensions))),
    st.sampled_from([torch.float32, torch.bfloat16]),
    st.sampled_from(list(OPTIMIZERS)),
)
def test_state_returns_as_it_was(syncer, tmp_path_factory, monkeypatch, source, order, dtype, kind):
    describe_launch(monkeypatch, run_dir=str(tmp_path_factory.mktemp("run")))
    run, role = syncer(sync_every=4, num_fragments=1), "shared" if source == "donor" else "own"
    with ExitStack() as incarnations:
        incarnations.callback(run.stop)
        first = Incarnation(run, "a", order, dtype, kind)
        incarnations.enter_context(first.optimizer).recover(**{role: {"average": first}})
        first.average["weights"][0] += 5
        while not first.optimizer.stats()["contributions_merged"]:
            first.weight.grad = torch.randn_like(first.weight)
            first.optimizer.step()
            first.optimizer.zero_grad()
        torch.save(first.optimizer.state_dict(), checkpoint := io.BytesIO())
        if source != "donor":
            first.optimizer.close(finish=True)
        second = Incarnation(run, "b" if source == "donor" else "a", order, dtype, kind)
        incarnations.enter_context(second.optimizer)
        if source == "checkpoint":
            second.optimizer.load_state_dict(torch.load(io.BytesIO(checkpoint.getvalue())))
        else:
            idle = first.optimizer.learner.step if source == "donor" else str
            meanwhile(lambda: second.optimizer.recover(**{role: {"average": second}}), idle)
            torch.testing.assert_close(second.average, first.average, rtol=0, atol=0, check_stride=True)
        restored, expected = (one.optimizer.state[one.weight] for one in (second, first))
        assert expected and second.weight.stride() == first.weight.stride()
        torch.testing.assert_close(restored, expected, rtol=0, atol=0, check_stride=True)
