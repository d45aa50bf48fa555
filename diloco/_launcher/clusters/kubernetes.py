"""A run as Kubernetes manifests. One Job has the launcher with the syncer, and indexed Jobs have the learners."""

from __future__ import annotations

import hashlib
import ipaddress
import json
import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from diloco._base import config
from diloco._base.display.command import CommandError
from diloco._base.old_python import module_command
from diloco._launcher.clusters import pods
from diloco._launcher.clusters.cores import divide
from diloco._launcher.clusters.placement import (
    Placement,
    ShardHost,
    dialled_as,
    island_command,
    variables_of_learner,
)
from diloco._launcher.clusters.pods import SECRETS, Manifest
from diloco._launcher.core import grace
from diloco._launcher.core.events import Outcome
from diloco._launcher.core.process import IN_A_ROW
from diloco._launcher.node.nodes import variables_of_nodes
from diloco._launcher.options import LaunchOptions, endpoints
from diloco._launcher.sites import keys
from diloco._launcher.sites.admission import record_address
from diloco._launcher.sites.private import PASSWORD_FILE, keeps_secrets, secrets_of, write_private
from diloco._launcher.state.endings import ALWAYS_AGAIN, NEVER_AGAIN, STATUS_OF

_RUN, _OWN = Path("/diloco/run"), Path("/diloco/own")
_FIRST_PORT = 29410  # clear of torchrun's defaults
_MEETING_PORT = 29500
_WARNING = "These manifests are checked by an API server of Kubernetes, and have never been run on a cluster."
_EVICTED = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}


def write(options: LaunchOptions, image: str) -> int:
    try:
        options = replace(options, settings=config.environment_settings() | options.settings)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if options.settings.get("max_tokens", "0") == "0" and not options.site:
        raise CommandError("--kubernetes: expected --max-tokens, by which the syncer's Job knows when the run is over")
    if options.merge_device not in ("", "cpu", "cuda", "cuda:0"):
        raise CommandError(f"--merge-device: a pod has its own GPUs, so expected cuda; got {options.merge_device}")
    if options.shard_nodes and not options.claim:
        raise CommandError("--shard-nodes: the pods of the shards share the run's directory, so expected --claim")
    if options.nodes > 1 and not options.claim:
        raise CommandError("--nodes: the pods of a learner save their files into one directory, so expected --claim")
    if not keeps_secrets(Path(options.out)):
        raise CommandError(f"others could read the secret keys in {options.out}; choose an --out on a private disk")
    options.make_directory()
    run = _name_and_keys(options)
    if options.from_snapshot is not None:
        keys.shut_out_earlier_learners(options.keys, Path(options.from_snapshot).name, options.site)
    if options.listen:
        record_address(options.keys, options.listen)
    launcher = _of_joined_site if options.join else _syncer
    items = [*_volumes(options, run, image), *launcher(options, run, image), *_learners(options, run, image)]
    _write_list(Path(options.out, "kubernetes.json"), items)
    _write_list(Path(options.out, "reader.json"), _readers(options, run, image))
    start = _apply(Path(options.out, "kubernetes.json"))
    print(f"Wrote {Path(options.out, 'kubernetes.json')}, which contains secret keys. Start the run with {start}.")
    print("\n".join([*_advice(options, run, items), _WARNING]))
    return 0


def update_allow_list(out: Path) -> str:
    """Puts the present allow-list into the run's manifests. Returns the command that applies it, or "" without any."""
    file = out / "kubernetes.json"
    if not file.exists():
        return ""
    try:
        items = json.loads(config.document(file, "manifest", 64))["items"]
        (secret,) = (one for one in items if "allowed" in one.get("stringData", {}))
    except (ValueError, KeyError, TypeError):
        raise CommandError(
            f"{file} lacks the syncer's Secret; launch again to write it anew, and apply it", 1
        ) from None
    secret["stringData"] |= _contents(out / "keys", ("allowed",))
    _write_list(file, items)
    return _apply(file)


def placement(options: LaunchOptions) -> Placement:
    """Returns the placement as seen from the pod of the launcher or of a shard."""
    secrets = Path(os.environ["SYNCER_KEYS"])
    if options.join:
        return Placement([], keys=secrets, in_pod=True)
    hosts = _services(options, os.environ["SYNCER_SERVICE"])
    with suppress(OSError):  # the names may not be known yet
        hosts = [dialled_as(host) for host in hosts]
    return Placement(
        [],
        secrets,
        hosts[0],
        [_FIRST_PORT + index for index in range(options.shards)],
        cores=divide(options, ranks=0, ranks_have_gpus=False, requested=pods.cores_of(options, "syncer")),
        in_pod=True,
        shard_hosts={index: ShardHost(host, None) for index, host in enumerate(hosts) if index and options.shard_nodes},
        allow_list=keys.mirrored(Path(os.environ["SYNCER_ALLOW_LIST"])) if options.listen else None,
    )


def _services(options: LaunchOptions, first: str) -> list[str]:
    """Returns the service of each shard."""
    return [f"{first}-{index}" if index and options.shard_nodes else first for index in range(options.shards)]


def _write_list(file: Path, items: list[Manifest]) -> None:
    write_private(file, json.dumps({"apiVersion": "v1", "kind": "List", "items": items}, indent=1) + "\n")


def _name_and_keys(options: LaunchOptions) -> str:
    """Makes the run's keys and returns its name. A new run is named after its key too. A run whose keys have no name
    beside them keeps the one of its volume."""
    words = re.sub(r"[^a-z0-9]+", "-", Path(options.out).absolute().name.lower())
    file = options.keys / "name"
    if not (file.exists() or Path(options.out, "kubernetes.json").exists()):
        keys.make_keys(options.keys)
        digest = hashlib.sha256((options.keys / "syncer.public").read_bytes() + options.site.encode()).hexdigest()[:8]
        file.write_text("-".join(filter(None, ["diloco", words[:27].strip("-"), digest])))
    return file.read_text().strip() if file.exists() else f"diloco-{words[:36].strip('-')}"


def _claim(options: LaunchOptions, run: str) -> str:
    return options.claim or (f"run-{run}-0" if (options.keys / "name").exists() else run)


def _own_claims(options: LaunchOptions, run: str) -> list[str]:
    """Names the claim of each learner that does not share the run's volume."""
    return [] if options.claim else [f"own-{run}-learners-{index}" for index in range(options.learners)]


def _apply(file: Path) -> str:
    return f"`kubectl apply -f {shlex.quote(str(file))}`"


def _advice(options: LaunchOptions, run: str, items: list[Manifest]) -> Iterator[str]:
    jobs = " ".join(one["metadata"]["name"] for one in items if one["kind"] == "Job")
    if options.from_snapshot is not None:
        yield f"First end the earlier Jobs with `kubectl delete --cascade=foreground job {jobs}`."
    if not options.claim:
        claims = " ".join([_claim(options, run), *_own_claims(options, run)])
        yield (
            f"The volumes outlast the manifests, until `kubectl delete pvc {claims}`. The pods of the StatefulSets "
            "only make those claims, and never start."
        )
    if balancers := [one["metadata"]["name"] for one in items if one.get("spec", {}).get("type") == "LoadBalancer"]:
        yield f"Other sites dial {options.listen}, which must lead to the load balancer of {', '.join(balancers)}."
    requests = ", ".join(f"{name}={quantity}" for name, quantity in pods.requests_of(options).items())
    if "parameters" in options.requests:
        yield f"The requests are {requests}. Raise them with --request if your script needs much memory or disk itself."
    else:
        yield f"Fit the requests to your model, as with --request parameters=8e9; they are {requests}."
    if options.run_as is None:
        yield "Only root can read the pods' keys. An image from diloco's Dockerfile needs --run-as 1000."
    if _own_claims(options, run):
        yield (
            f"What the script of learner N saves is in {_OWN} of the pod {run}-reader-N. Without --claim, its "
            "optimizer state starts fresh when the run is continued or goes back to a snapshot."
        )
    yield (
        f"Afterwards, fetch the model with {_apply(Path(options.out, 'reader.json'))} and "
        f"`kubectl cp {run}-reader:{_RUN}/model.safetensors model.safetensors`. A framework's folder is {_RUN}/model."
    )


def _inside(options: LaunchOptions) -> LaunchOptions:
    """Returns the options for the launcher's command, in which the learners' variables have no place."""
    return replace(options, out=str(_RUN), variables={})


def _syncer(options: LaunchOptions, run: str, image: str) -> list[Manifest]:
    name, secrets = f"{run}-syncer", _contents(options.keys, keys.SYNCER_FILES)
    inside = _inside(options)
    if options.from_snapshot is not None and Path(options.from_snapshot).is_relative_to(options.out):
        inside = replace(inside, from_snapshot=str(_RUN / Path(options.from_snapshot).relative_to(options.out)))
    if options.config:
        secrets["settings.toml"] = config.document(options.config, "settings file")
        inside = replace(inside, config=str(SECRETS / "settings.toml"))
    variables = {"SYNCER_SERVICE": name}
    if options.listen:
        variables["SYNCER_ALLOW_LIST"] = str((SECRETS if options.run_as is None else pods.MOUNTED) / "allowed")
    items, services = [_object("Secret", name, stringData=secrets)], _services(options, name)
    for service in dict.fromkeys(services):
        shards = [index for index, one in enumerate(services) if one == service]
        ports = [{"name": f"shard-{index}", "port": _FIRST_PORT + index} for index in shards]
        if options.http_public and options.http_port:
            ports += [{"name": f"http-{index}", "port": options.http_port + index} for index in shards]
        items.append(_object("Service", service, spec={"selector": {"app": service}, "ports": ports}))
        if options.listen:
            items.append(_load_balancer(options, service, shards))
        words = [inside.as_json(), *([str(shards[0])] if shards[0] else [])]
        items.append(_launcher(options, run, image, service, name, words, variables))
    return items


def _load_balancer(options: LaunchOptions, app: str, shards: list[int]) -> Manifest:
    """Returns the load balancer for other sites. It leaves out the dashboard, which has no keys."""
    public = endpoints(options.listen)
    ports = [{"name": f"shard-{at}", "port": public[at][1], "targetPort": _FIRST_PORT + at} for at in shards]
    spec = {"type": "LoadBalancer", "selector": {"app": app}, "ports": ports}
    with suppress(ValueError):
        spec["loadBalancerIP"] = str(ipaddress.ip_address(public[shards[0]][0].strip("[]")))
    return _object("Service", f"{app}-sites", spec=spec)


def _of_joined_site(options: LaunchOptions, run: str, image: str) -> list[Manifest]:
    """Returns the manifests of a joined site, whose launcher shows the progress and fetches the model."""
    words = [_inside(options).as_json()]
    return [_launcher(options, run, image, f"{run}-launcher", f"{run}-learners", words, {})]


def _launcher(
    options: LaunchOptions, run: str, image: str, name: str, secret: str, words: list[str], variables: dict[str, str]
) -> Manifest:
    command = [*module_command("python"), "diloco._launcher", "kubernetes", *words]
    pod = pods.pod(options, name, image, command, variables | {"SYNCER_KEYS": str(SECRETS)})
    pods.mount_secret(pod, secret, options)
    _mount_run(pod, options, run)
    gpus = options.syncer_gpus or int(options.merge_device == "cuda:0")
    pod["spec"]["containers"][0]["resources"] = pods.resources(options, "syncer", gpus)
    pod["spec"]["terminationGracePeriodSeconds"] = round(options.stop_s + options.save_s)
    if options.shard_nodes:
        pod["metadata"]["labels"]["diloco/shard-of"] = run
        apart = {"labelSelector": {"matchLabels": {"diloco/shard-of": run}}, "topologyKey": "kubernetes.io/hostname"}
        pod["spec"]["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}}
    return _job(run, name, pod, [], backoffLimit=_most_failures(options))


def _learners(options: LaunchOptions, run: str, image: str) -> list[Manifest]:
    """Returns the learners' manifests. Those that share a volume and have one node each are the indices of one Job.

    Otherwise each learner has a Job, whose index counts its nodes.
    """
    if not options.learners:
        return []
    name, services = f"{run}-learners", _services(options, f"{run}-syncer")
    address = options.join or ",".join(f"{host}:{_FIRST_PORT + index}" for index, host in enumerate(services))
    password = [PASSWORD_FILE] if (options.keys / PASSWORD_FILE).exists() else []
    items = [_object("Secret", name, stringData=_contents(options.keys, (*keys.LEARNER_FILES, *password)))]
    if claims := _own_claims(options, run):
        # A run that has gone back must not find the scripts' later checkpoints.
        went_back = options.keys / "went-back-to"
        folder = _OWN / f"from-{went_back.read_text()}" if went_back.exists() else _OWN
        for index, claim in enumerate(claims):
            variables = variables_of_learner(options, index, address, SECRETS, None, str(folder).replace("$", "$$"))
            items.append(_learner_job(options, run, image, f"{run}-learner-{index}", 1, variables))
            pods.mount(items[-1]["spec"]["template"], "own", {"persistentVolumeClaim": {"claimName": claim}}, _OWN)
        return items
    if options.nodes == 1:
        variables = variables_of_learner(options, "$(INDEX)", address, SECRETS, _RUN)
        return [*items, _learner_job(options, run, image, name, options.learners, variables)]
    headless = {"clusterIP": "None", "selector": {"app": name}, "publishNotReadyAddresses": True}
    items.append(_object("Service", name, spec=headless))
    for index in range(options.learners):
        job = f"{run}-learner-{index}"
        hosts = {str(node): f"{job}-{node}.{name}" for node in range(options.nodes)}
        variables = variables_of_learner(options, index, address, SECRETS, _RUN)
        variables |= variables_of_nodes(hosts, _MEETING_PORT, "INDEX")
        items.append(_learner_job(options, run, image, job, options.nodes, variables))
        items[-1]["spec"]["template"]["spec"]["subdomain"] = name
    return items


def _learner_job(
    options: LaunchOptions, run: str, image: str, job: str, count: int, variables: dict[str, str]
) -> Manifest:
    name = f"{run}-learners"
    pod = pods.pod(options, name, image, island_command("python", options, in_pod=True), variables)
    pods.mount_secret(pod, name, options)
    pods.mount(pod, "shm", {"emptyDir": {"medium": "Memory"}}, Path("/dev/shm"))  # NCCL and DataLoader
    if options.claim:
        _mount_run(pod, options, run)
    pod["spec"]["terminationGracePeriodSeconds"] = grace.of_pod(options.stop_s)
    container = pod["spec"]["containers"][0]
    index = {"fieldRef": {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
    container["env"].insert(0, {"name": "INDEX", "valueFrom": index})
    pods.add_users_variables(container, options)
    container["resources"] = pods.resources(options, "learner", options.ranks if options.gpus is None else options.gpus)
    actions = {
        NEVER_AGAIN: "FailIndex",
        STATUS_OF[Outcome.LOST_THE_RUN]: "FailIndex",
        STATUS_OF[Outcome.REFUSED]: "FailIndex",
        STATUS_OF[Outcome.SCRIPT_REFUSED]: "FailJob",
        STATUS_OF[Outcome.WENT_BACK]: "Ignore",
    }
    if options.max_restarts is None:
        actions[ALWAYS_AGAIN] = "Ignore"
    rules = [{"action": do, "onExitCodes": {"operator": "In", "values": [code]}} for code, do in actions.items()]
    each_alone = {"completionMode": "Indexed", "backoffLimitPerIndex": _most_failures(options)}
    return _job(run, job, pod, rules, completions=count, parallelism=count, **each_alone)


def _most_failures(options: LaunchOptions) -> int:
    return IN_A_ROW if options.max_restarts is None else options.max_restarts


def _volumes(options: LaunchOptions, run: str, image: str) -> list[Manifest]:
    """Describes the volumes of the run and of its learners.

    A claim that is listed in a file is deleted with it, whereas one that a StatefulSet makes for a pod is kept.
    """
    size = {"requests": {"storage": pods.requests_of(options)["storage"]}}
    wanted = {"run": (run, int(_claim(options, run) == f"run-{run}-0" and not options.claim))}
    wanted["own"] = f"{run}-learners", len(_own_claims(options, run))
    items = []
    for volume, (name, count) in wanted.items():
        app = run if volume == "run" else f"{run}-volumes"
        pod = pods.pod(options, app, image, ["true"], {})
        pod["spec"] |= {"restartPolicy": "Always", "schedulingGates": [{"name": "diloco/only-makes-the-claim"}]}
        pod["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "1m", "memory": "1Mi"}}
        claim = {"metadata": {"name": volume}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": size}}
        spec: Manifest = {"serviceName": name, "selector": {"matchLabels": {"app": app}}, "template": pod}
        if volume == "own":
            spec |= {"replicas": count, "podManagementPolicy": "Parallel"}
        items += [_object("StatefulSet", name, spec=spec | {"volumeClaimTemplates": [claim]})] * bool(count)
    return items


def _readers(options: LaunchOptions, run: str, image: str) -> list[Manifest]:
    """Describes a pod for each volume, because `kubectl cp` cannot read from one that has ended."""
    items = []
    for index, claim in enumerate(["", *_own_claims(options, run)], start=-1):
        name = f"{run}-reader-{index}" if claim else f"{run}-reader"
        pod = pods.pod(options, name, image, ["sleep", "86400"], {})
        pod["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "100m", "memory": "128Mi"}}
        if claim:
            pods.mount(pod, "own", {"persistentVolumeClaim": {"claimName": claim}}, _OWN)
        else:
            _mount_run(pod, options, run)
        items.append(_object("Pod", name, spec=pod["spec"]))
    return items


def _mount_run(pod: Manifest, options: LaunchOptions, run: str) -> None:
    claim = {"persistentVolumeClaim": {"claimName": _claim(options, run)}}
    pods.mount(pod, "run", claim, _RUN, **({"subPath": run} if options.claim else {}))


def _job(run: str, name: str, pod: Manifest, rules: list[Manifest], **spec: Any) -> Manifest:
    """Evictions do not count as failures, and a pod is replaced only when its predecessor has ended."""
    policy = {"podFailurePolicy": {"rules": [_EVICTED, *rules]}, "podReplacementPolicy": "Failed"}
    job = _object("Job", name, spec=policy | spec | {"template": pod})
    job["metadata"]["labels"] = {"diloco/run": run}
    return job


def _contents(directory: Path, names: tuple[str, ...]) -> dict[str, str]:
    return {name: ((directory if name == "allowed" else secrets_of(directory)) / name).read_text() for name in names}


def _object(kind: str, name: str, **body: Any) -> Manifest:
    metadata = {"name": name, "annotations": {"diloco/status": _WARNING}}
    return {
        "apiVersion": {"Job": "batch/v1", "StatefulSet": "apps/v1"}.get(kind, "v1"),
        "kind": kind,
        "metadata": metadata,
        **body,
    }
