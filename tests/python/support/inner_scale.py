"""A fixed inner scale in place of the syncer's, and what an island's ranks run to follow the real one."""

from contextlib import contextmanager
from unittest import mock

from island_programs import Commands
from island_task import backward, full, make_model, program, say, shard, wrap

from diloco._model.native import _C
from diloco._model.optim.scaling import Scale

SCALE = Scale(rate=2.0, momentum_power=3.0, variance_power=0.125)
BETAS = (0.9**SCALE.momentum_power, 0.999)  # Adam's default ones under that scale


@contextmanager
def told(scale=SCALE):
    """Every learner of this process hears that scale."""
    with mock.patch.object(_C.Learner, "inner_scale", lambda _: scale):
        yield


@program
def notes_its_scales(how, syncer):
    model = shard(make_model(how), how)
    opt, commands, scales = wrap(model, how, "adamw", syncer, learner_id="island"), Commands(None), []
    while commands.take() != "finish":
        opt.zero_grad()
        backward(model, len(scales), how)
        opt.step()
        scales.append(opt.stats()["inner_scale"])
        say("stepped", scale=scales[-1])
    opt.close()
    say("done", scales=scales, weights=[full(values).tolist() for values in model.parameters()])
