"""The pods of a run on Kubernetes: what they request, and as whom they run."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import Any

from diloco._base.display.command import CommandError, settings_from
from diloco._base.footprint import Footprint
from diloco._launcher.options import LaunchOptions

Manifest = dict[str, Any]
SECRETS = Path("/diloco/secrets")
MOUNTED = Path("/diloco/mounted")
_REQUESTS = ("learner_cpu", "learner_memory", "syncer_cpu", "syncer_memory", "storage")


def checked_requests(pairs: list[str]) -> dict[str, str]:
    requests = settings_from("--request", [pair if "=" in pair else f"{pair}=" for pair in pairs if "/" not in pair])
    for name, quantity in requests.items():
        if name == "parameters":
            if not re.fullmatch(r"[1-9][0-9]{0,14}(\.[0-9]+)?(e1?[0-9])?", quantity):
                raise CommandError(f"--request: expected a number as in parameters=8e9; got '{quantity}'")
            continue
        if name not in _REQUESTS:
            names = ", ".join([*_REQUESTS, "parameters"])
            raise CommandError(f"--request: expected one of {names} or a DOMAIN/NAME; got '{name}'")
        unit, example = ("m?", "16") if name.endswith("cpu") else ("[MGTP]i?", "64Gi")
        if not re.fullmatch(rf"(?=.*[1-9])[0-9]+(\.[0-9]+)?{unit}", quantity):
            raise CommandError(f"--request: expected a quantity as in {name}={example}; got '{quantity}'")
    return requests | dict(_extended_resource(pair) for pair in pairs if "/" in pair)


def _extended_resource(pair: str) -> tuple[str, str]:
    if not (found := re.fullmatch(r"([a-z0-9.-]+/[\w.-]+)=([0-9]+)", pair.strip(), re.ASCII)):
        raise CommandError(f"--request: expected a resource and a whole number, as in rdma/ib=1; got '{pair}'")
    return found[1], found[2]


def checked_secrets(names: list[str]) -> list[str]:
    """Checks the names. The error quotes none, since the user may have given the secret itself."""
    if not all(re.fullmatch(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?", name) for name in names):
        raise CommandError("--secret: expected the name of a Secret, as you gave it to `kubectl create secret generic`")
    return names


def checked_variables(pairs: list[str]) -> dict[str, str]:
    if not all(re.match(r"[A-Za-z_]\w*=", pair, re.ASCII) for pair in pairs):
        raise CommandError("--env: expected NAME=VALUE, as in NCCL_DEBUG=INFO")
    return dict(pair.split("=", 1) for pair in pairs)


def add_users_variables(container: Manifest, options: LaunchOptions) -> None:
    """Adds --env and --secret. Only the launcher's stand-ins for a home and a user may be replaced."""
    own = {one["name"]: one for one in container["env"]}
    if taken := sorted(options.variables.keys() & own.keys() - {"HOME", "USER"}):
        raise CommandError(f"--env: the launcher sets {', '.join(taken)} itself; leave that out")
    given = {name: {"name": name, "value": value.replace("$", "$$")} for name, value in options.variables.items()}
    container["env"] = list((own | given).values())
    if options.secrets:
        container["envFrom"] = [{"secretRef": {"name": name}} for name in options.secrets]


def requests_of(options: LaunchOptions) -> dict[str, str]:
    """Returns a pod's requests. A pod without any is evicted first, so it has some even if no size is given."""
    ranks, shards, threads = (
        options.ranks,
        options.shards_of_host or 1,
        options.merge_threads or (1 if options.join else 4),
    )
    given = dict(options.requests)
    needs = Footprint(int(float(given.pop("parameters", 0))), options.learners, bool(options.join))
    snapshots = needs.snapshots(options.keep_snapshots) if options.snapshot_every_s else 0
    usual = (
        str(2 * ranks),
        _gibibytes(8 * ranks, needs.learner_memory / options.nodes),
        str(threads * shards),
        _gibibytes(8 * shards, needs.syncer_memory * shards / options.shards),
        _gibibytes(100, needs.disk + snapshots),
    )
    return dict(zip(_REQUESTS, usual, strict=True)) | given


def cores_of(options: LaunchOptions, role: str) -> int:
    """Returns the whole cores that a pod of this role requests, and at least one."""
    return max(1, int(float(requests_of(options)[f"{role}_cpu"].replace("m", "e-3"))))


def _gibibytes(least: int, more_bytes: float) -> str:
    return f"{least + math.ceil(more_bytes / 2**30)}Gi"


def resources(options: LaunchOptions, role: str, gpus: int) -> Manifest:
    requests = {kind: requests_of(options)[f"{role}_{kind}"] for kind in ("cpu", "memory")}
    limits = {"nvidia.com/gpu": str(gpus)} if gpus else {}
    limits |= {name: count for name, count in options.requests.items() if "/" in name and role == "learner"}
    return {"requests": requests} | ({"limits": limits} if limits else {})


def pod(options: LaunchOptions, name: str, image: str, command: list[str], variables: dict[str, str]) -> Manifest:
    if options.run_as is not None:  # the image need not know this user
        variables = variables | {"HOME": "/tmp", "USER": "diloco"}
    container: Manifest = {
        "name": "diloco",
        "image": image,
        "command": [word.replace("$", "$$") for word in command],  # Kubernetes expands $(NAME)
        "env": [{"name": variable, "value": value} for variable, value in variables.items()],
        "volumeMounts": [],
    }
    spec: Manifest = {"restartPolicy": "Never", "containers": [container], "volumes": []}
    if options.run_as is not None:
        container["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
        user = dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), options.run_as)
        spec["securityContext"] = {**user, "runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    return {"metadata": {"labels": {"app": name}}, "spec": spec}


def mount(template: Manifest, name: str, source: Manifest, path: Path, **how: Any) -> None:
    template["spec"]["volumes"].append({"name": name, **source})
    template["spec"]["containers"][0]["volumeMounts"].append({"name": name, "mountPath": str(path), **how})


def mount_secret(template: Manifest, name: str, options: LaunchOptions) -> None:
    """Gives a pod copies of a Secret's files. With fsGroup, a group could read the keys in the originals."""
    secret = {"secret": {"secretName": name, "defaultMode": 0o400}}
    mount(template, "secrets", secret, SECRETS if options.run_as is None else MOUNTED, readOnly=True)
    if options.run_as is not None:
        mount(template, "private", {"emptyDir": {"medium": "Memory"}}, SECRETS)
        copy = f'install -m 400 {MOUNTED}/* {SECRETS} && exec "$$@"'
        template["spec"]["containers"][0]["command"][:0] = ["sh", "-c", copy, "sh"]
