"""For a fork server with TRL. Its Trainers note their batches in the working directory, and can be held at a step."""

import json
import os
import time
from pathlib import Path

os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", HF_DATASETS_CACHE="cache")

import deepspeed_on_cpu  # noqa: F401  # accelerate imports DeepSpeed wherever it is installed
import peft  # noqa: F401
from transformers import LlamaForCausalLM, Trainer  # noqa: F401
from trl import DPOTrainer, GRPOTrainer, SFTTrainer  # noqa: F401

from diloco.integrations.transformers import DiLoCoCallback
from diloco.learner import runtime_of


def is_held(session):
    """The file hold-ID-N holds a learner after N steps, except for the steps that it needs to be a donor."""
    holds = Path().glob(f"hold-{session.learner_id}-*")
    held = any(session.progress.steps >= int(hold.name.rpartition("-")[2]) for hold in holds)
    if held and session.progress.steps:  # a stalled learner is not asked
        rows = {name: row for name, row in session.run_state().learners.items() if row.connected}
        held = not rows[session.learner_id].stalled or all(row.step for row in rows.values())
    return held and not session.native.wanted_objects()


def watched(self, model, inputs, *more, step=Trainer.training_step):
    """A sample's first word is its number."""
    (callback,) = [one for one in self.callback_handler.callbacks if isinstance(one, DiLoCoCallback)]
    optimizer, session = callback.optimizer, runtime_of(callback.optimizer.learner).session
    if isinstance(inputs, list):
        samples = [int(one["prompt"].split()[0]) for one in inputs]
    else:
        samples = inputs.get("input_ids", inputs.get("prompt_input_ids"))[:, 0].tolist()  # as in an older TRL's DPO
    row = {"samples": samples, "lr": self.optimizer.param_groups[0]["lr"], "pid": os.getpid()}
    row |= {"adam_step": min((int(state["step"]) for state in optimizer.state.values()), default=0)}
    with Path(f"batches-{session.learner_id}-{session.ranks.rank}").open("a") as file:
        print(json.dumps(row | {"progress": optimizer.progress}), file=file)
    tokens = 0  # After a hold it goes on only when it has heard what the others have trained meanwhile.
    while session.ranks.of_leader(lambda: is_held(session)):
        time.sleep(0.1)
        tokens = session.run_state().tokens if session.ranks.size == 1 else 0
    while session.budget()[0] < tokens:
        time.sleep(0.1)
    return step(self, model, inputs, *more)


Trainer.training_step = watched
