"""A run as Kubernetes manifests. One Job has the launcher with the syncer, and an indexed Job has the learners."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from diloco import config
from diloco._tools.command import CommandError
from diloco._tools.launch import island, keys, pods
from diloco._tools.launch.cores import divide
from diloco._tools.launch.options import LaunchOptions
from diloco._tools.launch.placement import Placement, dialled_as, variables_of_learner
from diloco._tools.launch.pods import SECRETS, Manifest
from diloco._tools.launch.restarts import Restarts

_RUN = Path("/diloco/run")
_FIRST_PORT = 29410  # clear of torchrun's defaults
_LEARNER_GRACE_S = 40  # torchrun gives its ranks 30 s
_WARNING = "These manifests are checked against the schemas of Kubernetes, and have never been run on a cluster."
_EVICTED = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}


def write(options: LaunchOptions, image: str) -> int:
    try:
        options = replace(options, settings=config.environment_settings() | options.settings)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if options.settings.get("max_tokens", "0") == "0":
        raise CommandError("--kubernetes: expected --max-tokens, by which the syncer's Job knows when the run is over")
    if options.merge_device not in ("", "cpu", "cuda", "cuda:0"):
        raise CommandError(f"--merge-device: a pod has its own GPUs, so expected cuda; got {options.merge_device}")
    options.make_directory()
    run = _name_and_keys(options)
    if options.from_snapshot is not None:
        keys.shut_out_earlier_learners(options.keys, Path(options.from_snapshot).name)
    # The claim has a file of its own, so that deleting the run's Jobs does not delete the model.
    files = {} if options.claim else {"volume.json": [_volume(options, run)]}
    files["kubernetes.json"] = [*_syncer(options, run, image), *_learners(options, run, image)]
    start = _apply(options, *files)
    for name, items in (files | {"reader.json": [_reader(options, run, image)]}).items():
        Path(options.out, name).touch(mode=0o600)  # one has the secret keys
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items}, indent=1)
        Path(options.out, name).write_text(f"{text}\n")
    print(f"Wrote {Path(options.out, 'kubernetes.json')}, which contains secret keys. Start the run with {start}.")
    print("\n".join([*_advice(options, run), _WARNING]))
    return 0


def placement(options: LaunchOptions) -> Placement:
    """Inside the syncer's pod."""
    cores, host = divide(options, ranks=0, ranks_have_gpus=False), os.environ["SYNCER_SERVICE"]
    with suppress(OSError):  # the name may not be known yet
        host = dialled_as(host)
    return Placement([], host, Path(os.environ["SYNCER_KEYS"]), _FIRST_PORT, cores=cores)


def _name_and_keys(options: LaunchOptions) -> str:
    """A new run is named after its key too. A run whose keys have no name beside them keeps the one of its volume."""
    words = re.sub(r"[^a-z0-9]+", "-", Path(options.out).absolute().name.lower())
    file = options.keys / "name"
    if not options.keys.exists():
        keys.make_keys(options.keys)
        digest = hashlib.sha256((options.keys / "syncer.public").read_bytes()).hexdigest()[:8]
        file.write_text("-".join(filter(None, ["diloco", words[:27].strip("-"), digest])))
    return file.read_text().strip() if file.exists() else f"diloco-{words[:36].strip('-')}"


def _apply(options: LaunchOptions, *names: str) -> str:
    return f"`kubectl apply {' '.join(f'-f {shlex.quote(str(Path(options.out, name)))}' for name in names)}`"


def _advice(options: LaunchOptions, run: str) -> Iterator[str]:
    if options.from_snapshot is not None:
        yield f"First end the earlier Jobs with `kubectl delete --cascade=foreground job {run}-syncer {run}-learners`."
    requests = ", ".join(f"{name}={quantity}" for name, quantity in pods.requests_of(options).items())
    yield (
        f"Fit the requests to your model with --request; they are {requests}. For each billion parameters, the volume "
        f"needs about 28 GB, and {8 + 16 * options.learners} GB more for each snapshot."
    )
    if not options.claim:
        yield (
            "Without --claim the learners have no volume. Files that they write are lost, and their optimizer state "
            "starts fresh when the run is continued or goes back to a snapshot."
        )
    yield (
        f"Afterwards, fetch the model with {_apply(options, 'reader.json')} and "
        f"`kubectl cp {run}-reader:{_RUN}/model.safetensors model.safetensors`."
    )


def _syncer(options: LaunchOptions, run: str, image: str) -> list[Manifest]:
    name, secrets = f"{run}-syncer", _contents(options.keys, keys.SYNCER_FILES)
    inside = replace(options, out=str(_RUN))
    if options.from_snapshot is not None and Path(options.from_snapshot).is_relative_to(options.out):
        inside = replace(inside, from_snapshot=str(_RUN / Path(options.from_snapshot).relative_to(options.out)))
    if options.config:
        secrets["settings.toml"] = config.document(options.config, "settings file")
        inside = replace(inside, config=str(SECRETS / "settings.toml"))
    launcher = ["python", "-P", "-m", "diloco._tools.launch", "kubernetes", inside.as_json()]
    pod = pods.pod(options, name, image, launcher, {"SYNCER_SERVICE": name, "SYNCER_KEYS": str(SECRETS)})
    pods.mount_secret(pod, name, options)
    _mount_run(pod, options, run)
    gpus = options.syncer_gpus or int(options.merge_device == "cuda:0")
    pod["spec"]["containers"][0]["resources"] = pods.resources(options, "syncer", gpus)
    pod["spec"]["terminationGracePeriodSeconds"] = round(options.stop_s + options.save_s)
    ports = [{"name": f"shard-{index}", "port": _FIRST_PORT + index} for index in range(options.shards)]
    if options.http_public and options.http_port:
        ports += [{"name": f"http-{index}", "port": options.http_port + index} for index in range(options.shards)]
    return [
        _object("Secret", name, stringData=secrets),
        _object("Service", name, spec={"selector": {"app": name}, "ports": ports}),
        _job(name, pod, [], backoffLimit=Restarts(options.max_restarts).limit),
    ]


def _learners(options: LaunchOptions, run: str, image: str) -> list[Manifest]:
    name = f"{run}-learners"
    address = ",".join(f"{run}-syncer:{_FIRST_PORT + index}" for index in range(options.shards))
    variables = variables_of_learner("$(INDEX)", options.learners, address, SECRETS, _RUN if options.claim else None)
    pod = pods.pod(options, name, image, island.command("python", options, in_pod=True), variables)
    pods.mount_secret(pod, name, options)
    pods.mount(pod, "shm", {"emptyDir": {"medium": "Memory"}}, Path("/dev/shm"))  # NCCL and DataLoader
    if options.claim:
        _mount_run(pod, options, run)
    pod["spec"]["terminationGracePeriodSeconds"] = _LEARNER_GRACE_S
    container = pod["spec"]["containers"][0]
    index = {"fieldRef": {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
    container["env"].insert(0, {"name": "INDEX", "valueFrom": index})
    container["resources"] = pods.resources(options, "learner", options.ranks if options.gpus is None else options.gpus)
    actions = {island.ENDED_AFTER_BUDGET: "FailIndex"}
    if options.max_restarts is None:
        actions[island.ENDED_AFTER_TRAINING] = "Ignore"
    rules = [{"action": do, "onExitCodes": {"operator": "In", "values": [code]}} for code, do in actions.items()]
    each_alone = {"completionMode": "Indexed", "backoffLimitPerIndex": Restarts(options.max_restarts).limit}
    return [
        _object("Secret", name, stringData=_contents(options.keys, keys.LEARNER_FILES)),
        _job(name, pod, rules, completions=options.learners, parallelism=options.learners, **each_alone),
    ]


def _volume(options: LaunchOptions, run: str) -> Manifest:
    size = {"requests": {"storage": pods.requests_of(options)["storage"]}}
    return _object("PersistentVolumeClaim", run, spec={"accessModes": ["ReadWriteOnce"], "resources": size})


def _reader(options: LaunchOptions, run: str, image: str) -> Manifest:
    """`kubectl cp` cannot read from a pod that has ended."""
    pod = pods.pod(options, f"{run}-reader", image, ["sleep", "86400"], {})
    pod["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "100m", "memory": "128Mi"}}
    _mount_run(pod, options, run)
    return _object("Pod", f"{run}-reader", spec=pod["spec"])


def _mount_run(pod: Manifest, options: LaunchOptions, run: str) -> None:
    claim = {"persistentVolumeClaim": {"claimName": options.claim or run}}
    pods.mount(pod, "run", claim, _RUN, **({"subPath": run} if options.claim else {}))


def _job(name: str, pod: Manifest, rules: list[Manifest], **spec: Any) -> Manifest:
    """Evictions do not count as failures, and a pod is replaced only when its predecessor has ended."""
    policy = {"podFailurePolicy": {"rules": [_EVICTED, *rules]}, "podReplacementPolicy": "Failed"}
    return _object("Job", name, spec=policy | spec | {"template": pod})


def _contents(directory: Path, names: tuple[str, ...]) -> dict[str, str]:
    return {name: (directory / name).read_text() for name in names}


def _object(kind: str, name: str, **body: Any) -> Manifest:
    metadata = {"name": name, "annotations": {"diloco/status": _WARNING}}
    return {"apiVersion": "batch/v1" if kind == "Job" else "v1", "kind": kind, "metadata": metadata, **body}
