"""Runs a torchtitan configuration as a learner. It takes the arguments of `torchtitan.train`:

diloco launch --max-tokens 1e11 --module diloco.integrations.torchtitan --module RECIPES --config ...
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import closing
from importlib import metadata

import torch.distributed as dist

from diloco.integrations._frameworks.library import release_of, require_series
from diloco.integrations._frameworks.torchtitan import TORCHTITAN
from diloco.integrations._titan.position import refuse_run_of_other_version

require_series(TORCHTITAN)
# torchtitan's own requirements name no version of torch.
if release_of("torch") < (2, 16):
    raise ImportError(
        f"torchtitan 0.5 needs torch 2.16, got torch {metadata.version('torch')}; run: pip install 'torch==2.16.*', "
        "and then install diloco again, because it is compiled against torch"
    )


def main(arguments: Sequence[str] | None = None) -> None:
    from torchtitan.config import ConfigLoader
    from torchtitan.observability.logging import init_logger
    from torchtitan.observability.structured_logger import init_structured_logger

    from diloco.integrations._titan.configuration import refuse_unsupported, use_own_folders
    from diloco.integrations._titan.trainer import LearnerTrainer

    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--data-ranks", metavar="FIRST/TOTAL")
    ours, theirs = parser.parse_known_args(arguments)
    TORCHTITAN.check()
    refuse_run_of_other_version()
    init_logger()
    config = ConfigLoader().load(theirs)
    refuse_unsupported(config)
    use_own_folders(config)
    init_structured_logger("training", output_dir=config.dump_folder, enable=config.debug.enable_structured_logging)
    with closing(LearnerTrainer(config, ours.data_ranks)) as trainer:
        trainer.train()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
