"""What the user asked for, checked, and the files of the run's directory."""

from __future__ import annotations

import json
import os
import re
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path

from diloco._base import config
from diloco._base.display.command import CommandError, settings_from
from diloco._base.light import light
from diloco._checkpoint.run_directory import RunDirectory

MOST_MERGE_THREADS = 256
EVERYWHERE = ("0.0.0.0", "[::]")


@dataclass(frozen=True)
class LaunchOptions:
    program: list[str]  # Python's arguments: the script, or -m and a module, and what follows
    out: str
    learners: int
    ranks: int
    shards: int
    gpus: int | None  # of each learner
    max_restarts: int | None  # None gives up only in a run that has not trained
    stop_s: float
    settings: dict[str, str] = field(default_factory=dict)
    config: str | None = None
    merge_device: str = ""  # Without one, the shards borrow a GPU when their cores cannot keep up.
    merge_threads: int = 0  # of each shard; 0 leaves it to cores.py
    syncer_node: bool = False
    snapshot_every_s: float = 3600.0  # 0 takes none
    keep_snapshots: int | None = None  # None thins them by age
    from_snapshot: str | None = None
    hang_s: float = 900.0  # 0 ends no learner
    save_s: float = 120.0  # that a cluster must leave for the last rounds and the model
    http_host: str = "127.0.0.1"
    http_port: int = 0  # of shard 0; with 0 the kernel chooses every port
    http_public: bool = False
    requests: dict[str, str] = field(default_factory=dict)  # of Kubernetes resources
    run_as: int | None = None  # the user of the pods
    claim: str | None = None  # of a Kubernetes volume that all pods share
    nodes: int = 1  # of each learner; `ranks` and `gpus` are those of one node
    shard_nodes: bool = False  # whether each shard has a host of its own
    listen: str = ""  # the addresses by which other sites reach this site's shards
    join: str = ""  # those of another site's shards
    site: str = ""  # the name of a site that joins, or that has taken the run over
    proxy: str = ""  # without its password
    alone_s: float = 21600.0  # that a joined site trains without its syncer
    take_over: bool = False
    trainer: bool = False  # whether the launcher joins an unchanged script
    keep_momentum: bool = False  # when the run goes back; it may have built up at a far higher learning rate
    patient: bool = False  # whether `stop_s` counts only time without progress, as it does unless the user sets it
    bind: str = ""  # the addresses to which those of `listen` are forwarded
    key_dir: str = ""  # for the secret keys, if they are not kept in `out`
    secrets: list[str] = field(default_factory=list)  # of Kubernetes, whose entries become the learners' variables
    variables: dict[str, str] = field(default_factory=dict)  # of the learners' pods
    accelerate: dict[str, str] = field(default_factory=dict)  # the variables that its configuration stands for
    hosts_at: list[str] = field(default_factory=list)  # at a joined site, an address for each shard that it can host
    hosts_bind: list[str] = field(default_factory=list)  # the addresses to which those are forwarded

    @property
    def bound(self) -> str:
        """The addresses at which this site's shards take the connections of other sites."""
        return self.bind or self.listen

    @property
    def torch_device(self) -> str:
        """The device on which the shards merge from the start, or "" for the CPU, which needs no torch."""
        return "" if self.merge_device == "cpu" else self.merge_device

    @property
    def syncer_gpus(self) -> int:
        """How many GPUs the shards of a host have to themselves. A device with an index is shared with learners."""
        return self.shards_of_host if self.merge_device == "cuda" else 0

    @property
    def shards_of_host(self) -> int:
        return int(bool(self.hosts_at)) if self.join else 1 if self.shard_nodes else self.shards

    @cached_property
    def names(self) -> list[str]:
        return [learner_name(index, self.site) for index in range(self.learners)]

    @property
    def state(self) -> Path:
        return Path(self.out, "state")

    @property
    def model(self) -> Path:
        return Path(self.out, "model.safetensors")

    @property
    def outdated_model(self) -> Path:
        return Path(self.out, "outdated.safetensors")

    @property
    def directory(self) -> RunDirectory:
        return RunDirectory(Path(self.out))

    @property
    def shard_names(self) -> list[str]:
        return [f"syncer-{index}" for index in range(self.shards)] if self.shards > 1 else ["syncer"]

    @property
    def state_folders(self) -> list[Path]:
        """The state directory of each shard."""
        folders = [f"shard-{index}-of-{self.shards}" for index in range(self.shards)] if self.shards > 1 else [""]
        return [self.state / folder for folder in folders]

    @property
    def keys(self) -> Path:
        return Path(self.out, "keys").absolute()

    @cached_property
    def given_settings(self) -> dict[str, str]:
        """The settings of --config, the environment and the command line, read as the syncer reads them."""
        try:
            in_file = light.settings_from_file(os.fsencode(self.config)) if self.config else {}
            return in_file | config.environment_settings() | self.settings
        except ValueError as error:
            raise CommandError(str(error)) from None

    def log(self, name: str) -> Path:
        return Path(self.out, "logs", f"{name}.log")

    def make_directory(self) -> None:
        try:
            Path(self.out, "logs").mkdir(0o700, parents=True, exist_ok=True)  # A script may print its secrets.
        except OSError as error:
            raise CommandError(f"cannot make --out {self.out}: {error.strerror}; choose another directory") from None

    @classmethod
    def from_json(cls, text: str) -> LaunchOptions:
        return cls(**json.loads(text))

    def as_json(self) -> str:
        return json.dumps(asdict(self))


def learner_name(index: int | str, site: str = "") -> str:
    return f"{site}.learner-{index}" if site else f"learner-{index}"


def endpoints(addresses: str) -> list[tuple[str, int]]:
    """Returns the hosts and ports of a list that has been checked."""
    return [(host, int(port)) for host, _, port in (one.rpartition(":") for one in addresses.split(",") if one)]


def is_loopback(host: str) -> bool:
    return re.fullmatch(r"localhost|127\.[0-9.]+|\[::1\]", host) is not None


def checked_address(
    flag: str, address: str, example: str = "gateway.example.org:29410", ports: int = 1
) -> tuple[str, int]:
    found = re.fullmatch(r"([\w.-]{1,253}|\[[0-9a-fA-F:]+\]):([0-9]{1,5})", address.strip(), re.ASCII)
    if not found or int(found[2]) + ports > 65536:
        raise CommandError(f"{flag}: expected HOST:PORT, such as {example}; got '{address}'")
    return found[1], int(found[2])


def checked_device(given: str | None, on_cluster: bool) -> str:
    """Returns the device's name. The syncer checks it too, but on a cluster only after the wait in the queue."""
    device = (given or "").strip().lower()
    if on_cluster and not re.fullmatch(r"|cpu|cuda(:\d+)?", device):
        raise CommandError(f"--merge-device: expected cuda, or a GPU to share such as cuda:0; got '{given}'")
    return device


def checked_http(address: str, public: bool, shards: int) -> tuple[str, int]:
    """Returns the host and the first port."""
    host, port = checked_address("--http", address, "0.0.0.0:9400", shards)
    if public and is_loopback(host):
        raise CommandError("--http-public has no effect on a loopback address; add --http 0.0.0.0:9400")
    if not public and not is_loopback(host):
        raise CommandError(
            f"--http: other machines can reach {host}, and HTTP has no keys; expected a loopback address, or "
            "--http-public if all of them may read the run's status"
        )
    return host, port


def checked_settings(pairs: list[str], preset: str | None, max_tokens: str | None) -> dict[str, str]:
    """Returns the settings of the command line, as the syncer spells them."""
    given = settings_from("--setting", pairs)
    for name in sorted({"merge_device", "merge_threads"} & given.keys()):
        raise CommandError(
            f"--setting: {name} is no setting of the run; write --{name.replace('_', '-')} {given[name]}"
        )
    for name, flag in (("preset", preset), ("max_tokens", max_tokens)):
        if flag is not None and given.setdefault(name, flag) != flag:
            raise CommandError(f"{name} is given twice, as '{flag}' and as '{given[name]}'; leave one out")
    tokens = given.get("max_tokens", "0")
    count = light.parse_count(tokens) if tokens.isascii() else None
    if count is None or count >= 2**63:
        raise CommandError(f"--max-tokens: expected a whole number of tokens, such as 1e9 or 500000; got '{tokens}'")
    try:
        return config.setting_texts(given, "--setting", ())
    except (TypeError, ValueError) as error:
        raise CommandError(str(error)) from None
