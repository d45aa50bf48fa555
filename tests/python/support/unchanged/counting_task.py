"""The task of the scripts in this folder, none of which knows of learners. A sample's last word is its number."""

import functools
import gc
import io
import json
import os
import sys
import time
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM

SAMPLES, BATCH, EPOCHS, RATE = 240, int(os.environ.get("BATCH", 4)), 4, 0.01
NAME = os.environ.get("DILOCO_LEARNER_ID", "alone")


def options():
    return json.loads(sys.argv[1])


def make_model():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
        return LlamaForCausalLM(LlamaConfig(vocab_size=256, **sizes))


def make_rows(count=SAMPLES, generator=None):
    """The words count up by one or two, at random and by default without a seed. The best loss is about 0.69."""
    steps = torch.randint(1, 3, (count, 16), generator=generator)
    words = (steps.cumsum(1) + torch.arange(count)[:, None]) % 8
    words[:, -1] = torch.arange(count) + 8
    return [{"input_ids": row, "labels": row.where(row < 8, -100)} for row in words]


HELD_OUT = make_rows(128, torch.Generator().manual_seed(1))


@torch.no_grad()
def held_out_loss(model):
    return model(**torch.utils.data.default_collate(HELD_OUT)).loss.item()


def select_fsdp2(accelerator):
    """Stands in for GPUs, since accelerate selects FSDP only there."""
    from accelerate import DistributedType, FullyShardedDataParallelPlugin, PartialState

    if is_wanted := options().get("fsdp2", False):
        accelerator.state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
        accelerator.state.fsdp_plugin = FullyShardedDataParallelPlugin(fsdp_version=2, sync_module_states=False)
        accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
    return is_wanted


def wait_if_late():
    """Lets a restarted learner begin only when another has ended its script."""
    if os.environ.get("LATE") == NAME and Path(os.environ["NOTES"], f"batches-{NAME}-0").exists():
        while not os.path.exists("result"):
            time.sleep(0.1)


def note(batch, optimizer):
    """Notes a batch for the test, which may let the learners meet at their first one, or slow or kill one."""
    notes, state = Path(os.environ["NOTES"]), getattr(optimizer, "state", {})
    row = {
        "samples": (batch["input_ids"][:, -1] - 8).tolist(),
        "lr": optimizer.param_groups[0]["lr"],
        "pid": os.getpid(),
    }
    row["awaits_donors"] = awaits_donors()
    row["adam_step"] = min((int(one["step"]) for one in state.values()), default=0)
    file = notes / f"batches-{NAME}-{os.environ.get('RANK', 0)}"
    with io.FileIO(file, "a") as opened:  # Unlike open(), it reaches the real file in every learner.
        opened.write(f"{json.dumps(row)}\n".encode())
    while len(list(notes.glob("batches-*-0"))) < int(os.environ.get("MEET", 0)):
        time.sleep(0.05)
    if (count := file.read_text().count("\n")) > float(os.environ.get("SLOW_FROM", "inf")):
        time.sleep(0.5)
    if count == int(os.environ.get("KILL_AT", 0)) and os.environ.get("KILLED", NAME) == NAME:
        os.kill(os.getpid(), 9)
    time.sleep(0.01 * (NAME != "alone"))  # It leaves a core to the syncer.


def write_result(model):
    """Appends in two parts, between which another learner must not come."""
    for text in (f"{NAME} ", f"{held_out_loss(model)}\n") if os.environ.get("RANK", "0") == "0" else ():
        with open("result", "a") as file:
            file.write(text)
        time.sleep(0.1)
    sys.exit(options().get("status", 0))


@functools.cache
def awaits_donors():
    states = (one for one in gc.get_objects() if type(one).__module__ == "diloco._model.state.state")
    return "diloco" in sys.modules and any(getattr(one, "donors_will_step", False) for one in states)
