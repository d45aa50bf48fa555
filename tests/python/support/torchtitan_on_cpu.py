"""Lets the real torchtitan run on a CPU, and has tiny configurations for its --module. Import it before torchtitan."""

import json
import os
import time
from contextlib import nullcontext
from dataclasses import replace
from functools import partial, reduce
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


@torch.library.impl("aten::mm.dtype", "CPU")
def product_in(left, right, dtype):
    """Only GPUs have a matrix product whose result has another dtype."""
    return left.to(dtype) @ right.to(dtype)


import datasets
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import dataset as data
from torchtitan.components.data.sources import HuggingFaceStreamingSource
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.validator import Validator
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import attention
from torchtitan.observability.metrics import TensorBoardLogger
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from diloco.learner import runtime_of

LENGTH = 16


def causal_attention(queries, keys, values, *_, scale, enable_gqa=False, **__):
    """torch's attention over packed documents has no kernel for a CPU."""
    heads = (one.transpose(0, 1) for one in (queries, keys, values))
    options = {"is_causal": True, "scale": scale, "enable_gqa": enable_gqa}
    return torch.nn.functional.scaled_dot_product_attention(*heads, **options).transpose(0, 1)


attention.varlen_attn, attention.activate_cuda_flash_attention_impl = causal_attention, lambda: None
attention.sdpa_kernel = lambda *_, **__: nullcontext()


def documents(files, lines):
    """Each fills one sequence, and its first two words say which it is."""
    for file in files:
        for line in range(lines):
            yield {"text": " ".join(map(str, [file, line, *range(LENGTH - 3)]))}


FILES = {"numbered": (range(8), 2000), "many": (range(40), 9), "others": (range(100, 116), 256)}
datasets.load_dataset = lambda path, **_: datasets.IterableDataset.from_generator(
    documents, gen_kwargs={"files": list(FILES[path][0]), "lines": FILES[path][1]}
)


def texts(name):
    source = HuggingFaceStreamingSource.Config(path=name, split="train")
    return data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())


def reading(loader, *names):
    mixture = data.DatasetMixConfig(datasets=tuple(data.WeightedDataset(dataset=texts(name)) for name in names))
    return replace(
        loader, shuffle=False, dataset=replace(loader.dataset, dataset=mixture if names[1:] else texts(*names))
    )


def tiny(model, *changes):
    """A change is a switch, or sets a field, as in `training.steps=4`."""
    values = dict(one.split("=") for one in changes if "=" in one)
    degrees = {key: int(values.pop(key)) for key in list(values) if key.endswith("_degree")}
    make = deepseek_v3_debugmodel if model == "experts" else llama3_debugmodel
    config = make(LENGTH, parallelism=ParallelismConfig(**degrees))
    config.model.layers, config.hf_assets_path = config.model.layers[1:2], os.getcwd()
    config.training.disable_accelerator_graphs, config.training.num_tokens_per_microbatch_per_dp_rank = True, LENGTH
    config.activation_remat, config.loss.num_chunks, config.dataloader.max_num_documents = None, 1, None
    config.model.local_compile = replace(config.model.local_compile, regions=[])
    names = {"leased": ["many"], "mixture": ["many", "others"]}.get(model, ["numbered"])
    config.dataloader = reading(config.dataloader, *names)
    if any(key.startswith("checkpointer") for key in values):
        config.checkpointer = CheckpointManager.Config()
    if "validator.freq" in values:
        config.validator = Validator.Config(steps=1, dataloader=reading(config.dataloader, "many"))
    if "tensorboard" in changes:
        config.metrics.loggers = [TensorBoardLogger.Config()]
    for key, text in values.items():
        *path, name = key.split(".")
        setattr(reduce(getattr, path, config), name, int(text) if text.isdecimal() else text)
    return config


def __getattr__(name):
    """A --config is the name of a model and the changes to it, with commas between them."""
    if name.split(",")[0] not in ("llama3", "leased", "mixture", "experts"):
        raise AttributeError(name)
    return partial(tiny, *name.split(","))


def is_held(trainer):
    """A file holds a learner from its step on, except for the steps that it needs to be a donor."""
    holds = Path(trainer.config.hf_assets_path).glob(f"hold-{os.environ['DILOCO_LEARNER_ID']}-*")
    held = any(trainer.step + 1 >= int(hold.name.rpartition("-")[2]) for hold in holds)
    session = runtime_of(trainer.optimizers.learner).session
    if held and session.progress.steps > 0:  # a stalled learner is not asked
        rows = {name: row for name, row in session.run_state().learners.items() if row.connected}
        held = not rows[session.learner_id].stalled or all(row.step for row in rows.values())
    votes = torch.tensor(int(held and not session.native.wanted_objects()))
    torch.distributed.all_reduce(votes, torch.distributed.ReduceOp.MIN)
    return bool(votes)


def recorded(self, batches, train_step=Trainer.train_step):
    """Notes each step once it has its batches, and waits in it while the test holds it."""

    def forward_backward(**options):
        (inner,), ((batch,), *_) = self.metrics_processor.optimizers, options["microbatch_groups"]
        row = {"pid": os.getpid(), "step": self.step + 1, "document": batch.labels[:2].tolist()}
        row |= {"lr": inner.param_groups[0]["lr"], "progress": self.optimizers.progress}
        row |= {"adam_step": min((int(state["step"]) for state in inner.state.values()), default=0)}
        with Path(self.config.dump_folder, f"steps-{torch.distributed.get_rank()}").open("a") as file:
            print(json.dumps(row), file=file)
        while is_held(self):
            time.sleep(0.2)
        return TrainingEngine.forward_backward(self.engine, **options)

    for module in self.engine.model_parts[0].modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # Gloo lacks PREMUL_SUM
    self.engine.forward_backward = forward_backward
    return train_step(self, batches)


Trainer.train_step = recorded


def load(*arguments):
    """Plain torchtitan, in one process, loads a checkpoint. It saves its tensors under the names that it trains."""
    from torchtitan.config import ConfigLoader

    os.environ["LOCAL_RANK"] = "0"
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    trainer = ConfigLoader().load(list(arguments)).build()
    assert trainer.engine.load_checkpoint()
    (model,) = trainer.engine.model_parts
    tensors = dict([*model.named_parameters(), *model.named_buffers()])
    whole = {name: getattr(one, "full_tensor", one.clone)() for name, one in tensors.items()}
    torch.save(whole, Path(trainer.config.dump_folder, "loaded.pt"))
    trainer.close()
