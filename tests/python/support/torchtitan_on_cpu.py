"""Lets the real torchtitan run on a CPU, and has tiny configurations for its --module. Import it before torchtitan."""

import json
import os
import time
from pathlib import Path
from types import SimpleNamespace

os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1")

import torch
from torch.distributed.fsdp import FSDPModule
from torchtitan.tools import utils

utils.device_type = "cpu"
utils.device_module = SimpleNamespace(
    **dict.fromkeys(("set_device", "reset_peak_memory_stats", "empty_cache", "synchronize"), lambda *_: None),
    device_count=lambda: 1,
    current_device=lambda: 0,
    get_device_name=lambda _: "cpu",
    get_device_properties=lambda _: SimpleNamespace(total_memory=1 << 30),
    memory_stats=lambda _: {},
)


def all_to_all(outputs, inputs, group):
    """NCCL exchanges lists of unequal tensors, and Gloo only the unequal parts of one tensor."""
    received, sizes = torch.cat(outputs), [len(one) for one in outputs]
    torch.distributed.all_to_all_single(received, torch.cat(inputs), sizes, [len(one) for one in inputs], group)
    for output, part in zip(outputs, received.split(sizes), strict=True):
        output.copy_(part)


torch.distributed.all_to_all = all_to_all

import datasets
from torchtitan.hf_datasets import DatasetConfig, text_datasets
from torchtitan.models.common.attention import ScaledDotProductAttention
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer

from diloco.learner import runtime_of

LENGTH = 16


def documents(files, lines=2000):
    """Each fills one sequence, and its first two words say which it is."""
    for file in files:
        for line in range(lines):
            yield {"text": " ".join(map(str, [file, line, *range(LENGTH - 3)]))}


for name, loader in {
    "numbered": lambda _: datasets.IterableDataset.from_generator(documents, gen_kwargs={"files": list(range(8))}),
    "many": lambda _: datasets.IterableDataset.from_generator(
        documents, gen_kwargs={"files": list(range(40)), "lines": 9}
    ),
    "table": lambda _: datasets.Dataset.from_list(list(documents(range(100, 116), 256))),
}.items():
    text_datasets.DATASETS[name] = DatasetConfig(path="", loader=loader, sample_processor=lambda sample: sample["text"])


def tiny(config):
    model = config.model_spec.model
    model.layers = model.layers[1:2]
    # FlexAttention has no backward pass on a CPU.
    model.layers[0].attention.inner_attention = ScaledDotProductAttention.Config()
    config.training.disable_cuda_graphs = True
    config.training.seq_len, config.training.local_batch_size = LENGTH, 1
    config.dataloader.dataset, config.activation_checkpoint, config.loss.num_chunks = "numbered", None, 1
    config.validator.dataloader.dataset, config.validator.steps = "many", 1
    return config


def llama3():
    return tiny(llama3_debugmodel())


def leased():
    config = llama3()
    config.dataloader.dataset = "many"
    return config


def mixture():
    config, sources = llama3(), [text_datasets.HFDataSource(dataset=name) for name in ("many", "table")]
    config.dataloader = text_datasets.InterleavedHuggingFaceTextDataLoader.Config(sources=sources)
    return config


def experts():
    return tiny(deepseek_v3_debugmodel())


def is_held(trainer):
    """A file holds a learner from its step on, except for the steps that it needs to be a donor."""
    holds = Path(trainer.config.hf_assets_path).glob(f"hold-{os.environ['DILOCO_LEARNER_ID']}-*")
    held = any(trainer.step >= int(hold.name.rpartition("-")[2]) for hold in holds)
    session = runtime_of(trainer.optimizers.learner).session
    if held and session.progress.steps > 0:  # a stalled learner is not asked
        rows = {name: row for name, row in session.run_state().learners.items() if row.connected}
        held = not rows[session.learner_id].stalled or all(row.step for row in rows.values())
    votes = torch.tensor(int(held and not session.native.wanted_objects()))
    torch.distributed.all_reduce(votes, torch.distributed.ReduceOp.MIN)
    return bool(votes)


def recorded(self, forward_backward=Trainer.forward_backward_step, **batch):
    """Notes each step, and waits in it while the test holds it."""
    for module in self.model_parts[0].modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # Gloo lacks PREMUL_SUM
    (inner,) = self.metrics_processor.optimizers
    row = {"pid": os.getpid(), "step": self.step, "document": batch["labels"][0, :2].tolist()}
    row |= {"lr": inner.param_groups[0]["lr"], "progress": self.optimizers.progress}
    row |= {"adam_step": min((int(state["step"]) for state in inner.state.values()), default=0)}
    with Path(self.config.dump_folder, f"steps-{torch.distributed.get_rank()}").open("a") as file:
        print(json.dumps(row), file=file)
    while is_held(self):
        time.sleep(0.2)
    return forward_backward(self, **batch)


Trainer.forward_backward_step = recorded


def load(*arguments):
    """Plain torchtitan, in one process, loads a checkpoint. It saves its tensors under the names that it trains."""
    from torchtitan.config import ConfigManager

    os.environ["LOCAL_RANK"] = "0"
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    trainer = ConfigManager().parse_args(list(arguments)).build()
    assert trainer.checkpointer.load()
    (model,) = trainer.model_parts
    tensors = dict([*model.named_parameters(), *model.named_buffers()])
    whole = {name: getattr(one, "full_tensor", one.clone)() for name, one in tensors.items()}
    torch.save(whole, Path(trainer.config.dump_folder, "loaded.pt"))
    trainer.close()
