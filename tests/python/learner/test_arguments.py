"""Arguments and parameters that are refused in Python, Ctrl-C during a request, and torch.compile around a step."""

from __future__ import annotations

import signal
import socket
import threading
import warnings

import numpy as np
import pytest
import torch
from odd_optimizers import HALVING, Boxed
from torch import nn
from toys import small_model

import diloco


def calls(address, folder):
    def learner(method):
        def call(**options):
            with diloco.Learner(small_model(), address) as made:
                getattr(made, method)(**options)

        return call

    def stop(**options):
        with diloco.Syncer(preset="none", shutdown_s=0) as live:
            live.stop(**options)

    return {
        "Learner": lambda **options: diloco.Learner(small_model(), **{"syncer": address} | options),
        "close": learner("close"),
        "recover": learner("recover"),
        "Syncer": diloco.Syncer,
        "stop": stop,
        "status": lambda **options: diloco.status(**{"syncer": address} | options),
        "ctl": lambda **options: diloco.ctl(**{"syncer": address} | options),
        "snapshot": lambda **options: diloco.snapshot(**{"syncer": address, "folder": folder / "s"} | options),
        "leave_on_sigterm": diloco.leave_on_sigterm,
    }


SECONDS = {
    "Learner": ["join_timeout_s", "give_up_after_s"],
    "close": ["flush_s"],
    "recover": ["patience_s"],
    "Syncer": ["shutdown_s"],
    "stop": ["shutdown_s"],
    "status": ["timeout_s"],
    "ctl": ["timeout_s", "within_s"],
    "snapshot": ["patience_s"],
    "leave_on_sigterm": ["flush_s", "meet_s"],
}
NOT_NUMBERS = {
    "Learner": ["syncer", "learner_id", "run_id", "ledger_dir", "key_file", "syncer_key_file", "masters"],
    "recover": ["optimizer", "snapshot"],
    "Syncer": ["bind", "insecure", "key_file", "allow_list", "event_log", "state_dir", "from_snapshot", "capture"],
    "status": ["syncer", "key_file"],
    "ctl": ["syncer", "order", "learner", "order_id"],
    "snapshot": ["syncer", "folder", "progress"],
}


@pytest.mark.parametrize("function", SECONDS)
def test_wrong_arguments_are_refused_by_name(nobody, tmp_path, function):
    wrong = [(-1, ValueError), (float("nan"), ValueError), ("soon", TypeError)]
    cases = [(name, *case) for name in SECONDS[function] for case in wrong]
    cases += [(name, 3, TypeError) for name in NOT_NUMBERS.get(function, ())]
    if function == "Syncer":
        cases += [("merge_threads", -1, ValueError), ("merge_threads", 2**40, ValueError)]
        cases += [("merge_threads", 1.5, TypeError)]
    for name, value, error in cases:
        with pytest.raises(error, match=rf"^{name}: expected .*, got ({value!r}|int)$"):
            calls(nobody, tmp_path)[function](**{name: value})
    assert list(tmp_path.iterdir()) == []


def test_numpy_numbers_and_infinite_timeouts_are_accepted():
    with diloco.Syncer(
        preset="none", outer_lr=np.float64(0.25), merge_threads=np.int64(1), shutdown_s=float("inf")
    ) as live:
        diloco.Learner(small_model(), live.endpoint, join_timeout_s=float("inf")).close(float("inf"))
        assert diloco.status(live.endpoint, float("inf"))["settings"]["outer_lr"] == "0.25"


@pytest.mark.parametrize(
    ("function", "options"),
    [("status", {"timeout_s": 600}), ("ctl", {"timeout_s": 600, "order": "pause"}), ("snapshot", {"patience_s": 600})],
)
def test_ctrl_c_ends_a_request_that_gets_no_answer(tmp_path, function, options):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        accepted = []

        def interrupt():
            accepted.append(silent.accept()[0])
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        with pytest.raises(KeyboardInterrupt):
            threading.Thread(target=interrupt).start()
            calls(f"127.0.0.1:{silent.getsockname()[1]}", tmp_path)[function](**options)
        waiting = [thread for thread in threading.enumerate() if thread.name == "diloco-request"]
        assert waiting, "the interrupt came through while the request was still waiting"
        accepted[0].close()
    assert list(tmp_path.iterdir()) == []


OVERLAPPING = {
    "transposed": lambda w: (w, w.t()),
    "flat": lambda w: (w, w.view(-1)),
    "rows": lambda w: (w[:3], w[2:]),
    "row and column": lambda w: (w[:, 1], w[2]),
    "another dtype": lambda w: (w[1], w.view(torch.bfloat16)[1, 3:4]),
}


@pytest.mark.parametrize("views", OVERLAPPING.values(), ids=OVERLAPPING)
def test_overlapping_parameters_are_refused_by_name(nobody, views):
    first, second = map(nn.Parameter, views(torch.ones(4, 4)))
    with pytest.raises(ValueError, match="'a' and 'b' overlap in memory"):
        diloco.Learner({"a": first, "other": nn.Parameter(torch.ones(2)), "b": second}, nobody)
    with diloco.Learner({"a": first}, nobody) as learner, pytest.raises(ValueError, match="'a' and 'b' overlap"):
        learner.add_parameters({"b": second})


def test_disjoint_views_of_one_buffer_are_synchronised_once():
    buffer = torch.zeros(4, 4)
    views = {"left": buffer[:3, :2], "right": buffer[:3, 2:], "last": buffer[3]}
    named = {name: nn.Parameter(view) for name, view in views.items()}
    with diloco.Syncer(**HALVING) as live, diloco.Learner(named, live.endpoint) as learner:
        for _ in range(2):
            buffer.add_(1.0)
            learner.step()
    assert buffer.eq(1.0).all()


def test_a_tensor_without_plain_storage_is_refused_or_synchronised_through_its_master():
    boxed, released = nn.Parameter(Boxed(torch.zeros(3))), nn.Parameter(torch.zeros(3))
    released.untyped_storage().resize_(0)
    with diloco.Syncer(**HALVING) as live:
        for tensor in (boxed, released):
            with pytest.raises(ValueError, match=f"'w' is a {type(tensor).__name__} without plain storage"):
                diloco.Learner({"w": tensor}, live.endpoint)
        with diloco.Learner({"w": boxed}, live.endpoint, masters={"w": boxed.inner}) as learner:
            for _ in range(2):
                boxed.inner.add_(1.0)
                learner.step()
    assert boxed.inner.eq(1.0).all()


def test_torch_compile_stays_out_of_the_step_boundary(nobody):
    from torch._dynamo.convert_frame import input_codes

    model = small_model()
    opt = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, nobody)
    other = diloco.Learner(small_model(), nobody)

    @torch.compile(backend="eager")
    def step():
        model(torch.ones(3, 6)).square().mean().backward()
        opt.add_tokens(3)
        opt.step()
        other.step(3)

    torch._dynamo.reset()
    with opt, other, warnings.catch_warnings():
        warnings.filterwarnings("error", "Dynamo")
        for _ in range(3):
            step()
        assert opt.stats()["tokens"] == other.stats()["tokens"] == 9
    seen = [code for reference in input_codes.seen if (code := reference()) is not None]
    ours = {code.co_name for code in seen if code.co_filename.startswith(diloco.__path__[0])}
    entry_points = {"step", "add_tokens", "eager", "_was_stepped"}
    assert {name for name in ours if not name.startswith("torch_dynamo_resume_in_")} <= entry_points
    assert "step" in ours
