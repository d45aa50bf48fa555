"""What the ranks of islands run in the tests of the preset's outer step."""

import time

from island_programs import Commands
from island_task import backward, full, make_model, program, say, shard, wrap


def warmed_up(step):
    """Returns the learning rate. So long a warm-up ends the early phase."""
    return 0.0002 * min(step + 1, 20)


@program
def trains_until_told_to_finish(syncer, steps, data, **options):
    """It pauses after `steps`, as for an evaluation."""
    model = shard(make_model("fsdp"), "fsdp")
    opt, commands, step = wrap(model, "fsdp", "fused", syncer, **options), Commands(None), 0
    while commands.take() != "finish":
        if step == steps:
            time.sleep(0.01)
            continue
        opt.param_groups[0]["lr"] = warmed_up(step)
        opt.zero_grad()
        backward(model, 1000 * data + step, "fsdp")
        opt.step()
        step += 1
        say("stepped", step=step)
    opt.close(finish=True)
    say("done", weights={name: full(values).tolist() for name, values in model.named_parameters()})
