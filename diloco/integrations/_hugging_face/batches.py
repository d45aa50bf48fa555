"""Divides the batches of a Hugging Face Trainer among the learners and their ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from typing import Any

from accelerate.utils import send_to_device
from torch.utils.data import IterableDataset

from diloco._base.errors import log_warning
from diloco._loop.batches import Batches
from diloco._loop.peers import data_of_run
from diloco._loop.plan import share_for
from diloco._loop.share import LoaderShare
from diloco.integrations._frameworks import transformers as framework


def divided_batches(trainer: Any, make: Callable[[], Any], given: LoaderShare | None) -> Batches:
    """Returns what stands in for the training loader that `make` creates."""
    args = trainer.args
    if trainer.accelerator.split_batches:
        raise ValueError("divided data expected split_batches to be off; give the batch size of one device instead")
    _keep_the_runs_order(args, trainer.train_dataset)
    # The ShareLoader divides the batches among the ranks, so it needs the DataLoader before accelerate does that.
    trainer.accelerator.prepare_data_loader = lambda loader, **_: loader
    try:
        plain = make()
    finally:
        del trainer.accelerator.prepare_data_loader
    together = framework.ranks_per_batch(trainer)
    ranks = (args.process_index // together, args.world_size // together)
    dataset: Any = getattr(plain, "dataset", None)
    sampler = getattr(plain, "sampler", None)
    # Those of TRL's Trainers that generate their text keep it there. They put the copies into the stream itself.
    if hasattr(trainer, "_buffered_inputs") and isinstance(trainer.train_dataset, IterableDataset):
        dataset, sampler = trainer.train_dataset, trainer._get_train_sampler(range(0))
        dataset = dataset.shuffle(seed=args.seed) if sampler.shuffle else dataset
    seed = args.seed if args.data_seed is None else args.data_seed
    return Batches(plain, dataset, sampler, given or share_for(trainer.train_dataset), seed, ranks)


def on_device(batches: Iterator[Any], accelerator: Any) -> Iterator[Any]:
    """Moves batches to the device, as the loader that accelerate prepares would."""
    if not accelerator.device_placement:
        return batches
    return (send_to_device(one, accelerator.device, accelerator.non_blocking) for one in batches)


def _keep_the_runs_order(args: Any, dataset: Any) -> None:
    """Keeps the random order in which the run has begun this dataset, as earlier releases did with any strategy."""
    strategy = getattr(args, "train_sampling_strategy", "")
    if strategy not in ("group_by_length", "batch_rebalance") or not isinstance(dataset, Sized):
        return
    if any((one.name, one.samples) == ("", len(dataset)) for one in data_of_run()):
        args.train_sampling_strategy = "random"
        text = "the run has begun these data in a random order, which therefore replaces train_sampling_strategy=%r"
        log_warning("argument-replaced", text, strategy)
