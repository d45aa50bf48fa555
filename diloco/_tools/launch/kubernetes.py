"""A run as Kubernetes manifests. One Job has the launcher with the syncer, and an indexed Job has the learners."""

from __future__ import annotations

import json
import os
import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

from diloco import config
from diloco._tools.command import CommandError
from diloco._tools.launch import island, keys
from diloco._tools.launch.cores import divide
from diloco._tools.launch.options import LaunchOptions
from diloco._tools.launch.placement import Placement, variables_of_learner
from diloco._tools.launch.restarts import Restarts

Manifest = dict[str, Any]
_RUN, _SECRETS = Path("/diloco/run"), Path("/diloco/secrets")
_FIRST_PORT = 29410  # clear of torchrun's defaults
_SAVE_S = 120
_VOLUME = "100Gi"
_WARNING = "These manifests are checked against the schemas of Kubernetes, and have never been run on a cluster."


def write(options: LaunchOptions, image: str) -> int:
    try:
        options = replace(options, settings=config.environment_settings() | options.settings)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if options.settings.get("max_tokens", "0") == "0":
        raise CommandError("--kubernetes: expected --max-tokens, by which the syncer's Job knows when the run is over")
    options.make_directory()
    keys.make_keys(options.keys)
    if options.from_snapshot is not None:
        keys.shut_out_earlier_learners(options.keys, Path(options.from_snapshot).name)
    file = Path(options.out, "kubernetes.json")
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests(options, image)}, indent=1)
    file.touch(mode=0o600)  # it has the secret keys
    file.write_text(f"{text}\n")
    start = shlex.join(["kubectl", "apply", "-f", str(file)])
    print(f"Wrote {file}, which contains secret keys. Start the run with `{start}`.\n{_WARNING}")
    if options.from_snapshot is not None:
        run = _name(options)
        print(f"First end the earlier Jobs with `kubectl delete --cascade=foreground job {run}-syncer {run}-learners`.")
    if not options.claim:
        print(
            "Without --claim the learners cannot reach the run's volume, so their optimizer state starts fresh when "
            "the run is continued or goes back to a snapshot."
        )
    return 0


def placement(options: LaunchOptions) -> Placement:
    """Inside the syncer's pod."""
    cores = divide(options, ranks=0, ranks_have_gpus=False)
    return Placement([], os.environ["SYNCER_SERVICE"], Path(os.environ["SYNCER_KEYS"]), _FIRST_PORT, cores=cores)


def _name(options: LaunchOptions) -> str:
    return "diloco-" + re.sub(r"[^a-z0-9]+", "-", Path(options.out).absolute().name.lower())[:36].strip("-")


def manifests(options: LaunchOptions, image: str) -> list[Manifest]:
    run = _name(options)
    syncer, learners = f"{run}-syncer", f"{run}-learners"
    ports = range(_FIRST_PORT, _FIRST_PORT + options.shards)
    secrets = _contents(options.keys, keys.SYNCER_FILES)
    inside = replace(options, out=str(_RUN))
    if options.from_snapshot is not None and Path(options.from_snapshot).is_relative_to(options.out):
        inside = replace(inside, from_snapshot=str(_RUN / Path(options.from_snapshot).relative_to(options.out)))
    if options.config:
        secrets["settings.toml"] = config.document(options.config, "settings file")
        inside = replace(inside, config=str(_SECRETS / "settings.toml"))

    launcher = ["python", "-P", "-m", "diloco._tools.launch", "kubernetes", inside.as_json()]
    syncer_pod = _pod(syncer, image, launcher, {"SYNCER_SERVICE": syncer, "SYNCER_KEYS": str(_SECRETS)}, _SAVE_S)
    syncer_pod["spec"]["containers"][0]["resources"] = _resources_of_syncer(options)

    address = ",".join(f"{syncer}:{port}" for port in ports)
    variables = variables_of_learner("$(INDEX)", options.learners, address, _SECRETS, _RUN if options.claim else None)
    learner_pod = _pod(learners, image, island.command("python", options, in_pod=True), variables, 40)
    learner_pod["spec"]["volumes"].append({"name": "shm", "emptyDir": {"medium": "Memory"}})  # NCCL and DataLoader
    container = learner_pod["spec"]["containers"][0]
    container["volumeMounts"].append({"name": "shm", "mountPath": "/dev/shm"})
    index = {"fieldRef": {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
    container["env"].insert(0, {"name": "INDEX", "valueFrom": index})
    if gpus := options.ranks if options.gpus is None else options.gpus:
        container["resources"] = {"limits": {"nvidia.com/gpu": str(gpus)}}

    mount = {"name": "run", "mountPath": str(_RUN)} | ({"subPath": run} if options.claim else {})
    for pod in (syncer_pod, learner_pod) if options.claim else (syncer_pod,):
        pod["spec"]["volumes"].append({"name": "run", "persistentVolumeClaim": {"claimName": options.claim or run}})
        pod["spec"]["containers"][0]["volumeMounts"].append(mount)

    # Evictions do not count as failures, and a pod is replaced only when its predecessor has ended.
    disruption = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
    job = {"podFailurePolicy": {"rules": [disruption]}, "podReplacementPolicy": "Failed"}
    rules = [disruption, _at_status(island.ENDED_AFTER_BUDGET, "FailIndex")]
    if options.max_restarts is None:
        rules.append(_at_status(island.ENDED_AFTER_TRAINING, "Ignore"))
    limit = Restarts(options.max_restarts).limit
    each_alone = {"completionMode": "Indexed", "backoffLimitPerIndex": limit, "podFailurePolicy": {"rules": rules}}
    each_alone |= {"completions": options.learners, "parallelism": options.learners}
    volume = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": _VOLUME}}}
    service = {"selector": {"app": syncer}, "ports": [{"name": f"shard-{p - _FIRST_PORT}", "port": p} for p in ports]}
    return [
        _object("Secret", syncer, stringData=secrets),
        _object("Secret", learners, stringData=_contents(options.keys, keys.LEARNER_FILES)),
        *([] if options.claim else [_object("PersistentVolumeClaim", run, spec=volume)]),
        _object("Service", syncer, spec=service),
        _object("Job", syncer, spec=job | {"backoffLimit": limit, "template": syncer_pod}),
        _object("Job", learners, spec=job | each_alone | {"template": learner_pod}),
    ]


def _at_status(status: int, action: str) -> Manifest:
    return {"action": action, "onExitCodes": {"operator": "In", "values": [status]}}


def _resources_of_syncer(options: LaunchOptions) -> Manifest:
    resources = {}
    if options.merge_threads:
        resources["requests"] = {"cpu": str(options.shards * options.merge_threads)}
    if options.merge_device.startswith("cuda"):
        if options.merge_device not in ("cuda", "cuda:0"):
            raise CommandError(f"--merge-device: a pod has its own GPUs, so expected cuda; got {options.merge_device}")
        resources["limits"] = {"nvidia.com/gpu": str(options.syncer_gpus or 1)}
    return resources


def _contents(directory: Path, names: tuple[str, ...]) -> dict[str, str]:
    return {name: (directory / name).read_text() for name in names}


def _object(kind: str, name: str, **body: Any) -> Manifest:
    metadata = {"name": name, "annotations": {"diloco/status": _WARNING}}
    return {"apiVersion": "batch/v1" if kind == "Job" else "v1", "kind": kind, "metadata": metadata, **body}


def _pod(name: str, image: str, command: list[str], variables: dict[str, str], grace_s: int) -> Manifest:
    """It mounts the Secret of its own name."""
    container = {
        "name": "diloco",
        "image": image,
        "command": [word.replace("$", "$$") for word in command],  # Kubernetes expands $(NAME)
        "env": [{"name": variable, "value": value} for variable, value in variables.items()],
        "volumeMounts": [{"name": "secrets", "mountPath": str(_SECRETS), "readOnly": True}],
    }
    spec = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": grace_s,
        "containers": [container],
        "volumes": [{"name": "secrets", "secret": {"secretName": name, "defaultMode": 0o400}}],
    }
    return {"metadata": {"labels": {"app": name}}, "spec": spec}
