"""Finds the configuration file that `accelerate launch` or `trl` would use, and lets accelerate read it."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from diloco._base.display.command import CommandError
from diloco.integrations._frameworks.accelerate import ACCELERATE_COMMANDS

_OF_THE_TRAINING = ("ACCELERATE_", "FSDP_", "PARALLELISM_CONFIG_")  # The other variables place the processes.
_SIZE = "PARALLELISM_CONFIG_{}_SIZE"
_TRL_KEYS = ("accelerate_config", "num_processes", "mixed_precision")
_KINDS = {"NO": "", "FSDP": "FSDP2", "DEEPSPEED": "DeepSpeed"}


class AccelerateConfig(NamedTuple):
    file: str
    kind: str  # "DDP", "FSDP2", "DeepSpeed", or "" for a single process
    processes: int  # on one host
    gpus: str | None  # that it names
    variables: dict[str, str]

    @property
    def is_sharded(self) -> bool:
        return self.kind not in ("", "DDP")

    def variables_for(self, ranks: int) -> dict[str, str]:
        """Returns the variables with a mesh that has a learner's ranks. It keeps the number of shards if it can."""
        sizes = {
            kind: int(self.variables.get(_SIZE.format(kind), 1))
            for kind in ("DP_REPLICATE", "DP_SHARD", "TP", "CP", "SP")
        }
        if math.prod(sizes.values()) in (1, ranks):
            return self.variables
        of_batch = sizes["TP"] * sizes["CP"] * sizes["SP"]
        if ranks % of_batch:
            raise CommandError(
                f"accelerate's configuration {self.file} spreads each batch over {of_batch} ranks, so expected a "
                f"multiple of that in a learner, got {ranks}. Give --ranks {of_batch}"
            )
        rest = ranks // of_batch
        shards = rest if rest % sizes["DP_SHARD"] else sizes["DP_SHARD"]
        return self.variables | {
            _SIZE.format("DP_SHARD"): str(shards),
            _SIZE.format("DP_REPLICATE"): str(rest // shards),
        }

    def __str__(self) -> str:
        precision = self.variables.get("ACCELERATE_MIXED_PRECISION", "no")
        choices = f"{self.kind or 'single processes'} with {precision} mixed precision"
        return f"accelerate's configuration {self.file} chooses {choices}."


def trl_keys(program: list[str]) -> tuple[dict[str, str], list[str]]:
    """Returns what the `trl` command would pass to accelerate, and the program without such arguments."""
    if not " ".join(program).startswith("-m trl."):
        return {}, program
    keys, program = {}, list(program)
    with suppress(Exception):  # The script explains a faulty file.
        from yaml import safe_load

        given = safe_load(Path(program[program.index("--config") + 1]).read_text())
        keys = {key: str(given[key] or "no") for key in _TRL_KEYS if given.get(key) is not None}
    for key in _TRL_KEYS:
        if f"--{key}" in program[:-1]:
            at = program.index(f"--{key}")
            keys[key], program[at : at + 2] = program[at + 1], []
    return keys, program


def default_file() -> str | None:
    """Returns the file of `accelerate config`. Asking accelerate would cost every launch the import of torch."""
    home = os.environ.get("HF_HOME", os.path.join(os.environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface"))
    file = os.path.join(os.path.expanduser(home), "accelerate", "default_config.yaml")
    return file if os.path.isfile(file) and find_spec("accelerate") else None


def read(name: str, keys: dict[str, str]) -> AccelerateConfig:
    """Reads a file, or the one of this name that TRL ships. `keys` override it."""
    file = _located(name)
    try:
        return _read(file, [f"--{key}={keys[key]}" for key in keys if key != "accelerate_config"])
    except Exception as error:  # of YAML, or of accelerate
        raise CommandError(
            f"cannot use accelerate's configuration {file}: {str(error).rstrip('. ')}. Correct it, name another with "
            "--accelerate-config, or give --accelerate-config none"
        ) from None


def _located(name: str) -> str:
    trl = find_spec("trl")
    shipped = (
        {one.stem: one for one in Path(trl.origin).parent.glob("accelerate_configs/*.yaml")}
        if trl and trl.origin
        else {}
    )
    if not os.path.isfile(name) and name not in shipped:
        others = f", or one of TRL's {', '.join(sorted(shipped))}" if shipped else ""
        raise CommandError(f"expected a configuration file of accelerate{others}; got '{name}'")
    return name if os.path.isfile(name) else str(shipped[name])


def _read(file: str, overrides: list[str]) -> AccelerateConfig:
    ACCELERATE_COMMANDS.check()
    from accelerate.commands import launch

    parsed = launch.launch_command_parser().parse_args([f"--config_file={file}", *overrides, "script"])
    args, config, has_precision = launch._validate_launch_command(parsed)
    kind = "DDP" if config.distributed_type.startswith("MULTI_") else _KINDS.get(config.distributed_type.value)
    if kind is None:
        raise ValueError(f"expected DDP, FSDP2 or DeepSpeed, got {config.distributed_type.value}")
    if args.use_fsdp and int(args.fsdp_version) != 2:
        raise ValueError("expected FSDP2, got FSDP1, which flattens the parameters")
    processes = max(1, (args.num_processes or 1) // (args.num_machines or 1))
    args.num_machines, args.main_process_port, args.mpirun_hostfile = 1, 0, None
    args.deepspeed_fields_from_accelerate_config = ",".join(
        [*config.deepspeed_config, *["mixed_precision"] * has_precision]
    )
    variables = {name: value for name, value in _environment(launch, args).items() if name.startswith(_OF_THE_TRAINING)}
    gpus = "" if args.use_cpu else None if args.gpu_ids == "all" else args.gpu_ids
    return AccelerateConfig(file, kind, processes, gpus, variables)


def _environment(launch: Any, args: Any) -> Any:
    if args.use_deepspeed:
        return launch.prepare_deepspeed_cmd_env(args)[1]
    if args.use_fsdp or args.multi_gpu:
        return launch.prepare_multi_gpu_env(args)
    return launch.prepare_simple_launcher_cmd_env(args)[1]
