"""Writes the manifests of `diloco launch --kubernetes`, and runs their pods as processes."""

from __future__ import annotations

import json
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

from launch import run_diloco

from diloco._lab.testing import Host, Process


def write_manifests(tmp_path: Path, *words: object, **options: Any) -> dict[tuple[str, str], Any]:
    budget = [] if "--join" in words else ["--max-tokens", "2e7"]
    done = run_diloco("launch", "--kubernetes", "image:1", "--out", tmp_path / "My run", *budget, *words, **options)
    assert done.returncode == 0 and "never been run on a cluster" in done.stdout, done.stderr
    file = tmp_path / "My run/kubernetes.json"
    assert file.stat().st_mode & 0o077 == 0
    return read_manifests(file.parent)


def read_manifests(directory: Path) -> dict[tuple[str, str], Any]:
    items = [one for each in directory.glob("*.json") for one in json.loads(each.read_text())["items"]]
    return {
        (one["kind"], re.sub(r"diloco-(my-run|run1)(-[0-9a-f]{8})?", "", one["metadata"]["name"])): one for one in items
    }


def mount_secret(secret: dict[str, Any], directory: Path, mode: int) -> None:
    """As the kubelet does, also for an update."""
    directory.mkdir(exist_ok=True)
    edition = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    for name, text in secret["stringData"].items():
        (edition / name).write_text(text)
        (edition / name).chmod(mode)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..data_tmp").symlink_to(edition.name)
    (directory / "..data_tmp").replace(directory / "..data")


def node_of(manifests: dict[tuple[str, str], Any], address: str, host, tmp_path: Path) -> Host:
    service = manifests["Service", "-syncer"]["metadata"]["name"]
    (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n{address} {service}\n")
    return host("node", hosts_file=tmp_path / "hosts")


def start_pod(process, node: Host, home: Path, manifests: dict[tuple[str, str], Any], job: str, index=0) -> Process:
    """The run's volume is `home/volume`, and a learner's own is `home/own-learner-N`. The pod works in `home`."""
    service = {"SERVICE_HOST": "10.0.0.9", "SERVICE_PORT": "29410", "SERVICE_PORT_SHARD_0": "29410"}
    service |= {"PORT": "tcp://10.0.0.9:29410", "PORT_29410_TCP_ADDR": "10.0.0.9", "PORT_29410_TCP_PORT": "29410"}
    of_services = {f"DILOCO_{name}{key}": value for name in ("", "SYNCER_") for key, value in service.items()}
    pod, root = manifests["Job", job]["spec"]["template"]["spec"], Path(tempfile.mkdtemp(prefix=".pod", dir=home))
    (container,) = pod["containers"]

    def here(text: str) -> str:
        return re.sub("/diloco/(?=secrets|mounted|run|own)", f"{root}/", text).replace("$$", "$")

    mounts = {one["name"]: Path(here(one["mountPath"])) for one in container["volumeMounts"]}
    mode = pod["volumes"][0]["secret"]["defaultMode"] | (0o440 if "fsGroup" in pod.get("securityContext", {}) else 0)
    secrets = {one["metadata"]["name"]: one for one in manifests.values() if one["kind"] == "Secret"}
    mount_secret(secrets[pod["volumes"][0]["secret"]["secretName"]], mounts["secrets"], mode)
    if "private" in mounts:
        mounts["private"].mkdir()
    for mount in mounts.keys() & {"run", "own"}:
        name = "volume" if mount == "run" else f"own{job}"
        if not (home / name).exists():  # A pod's copy of its working directory leaves out hidden folders and mounts.
            (home / f".{name}").mkdir()
            (home / name).symlink_to(f".{name}")
        mounts[mount].symlink_to(home / name)
    env = {one["name"]: here(one.get("value", str(index))).replace("$(INDEX)", str(index)) for one in container["env"]}
    argv = [sys.executable if word == "python" else here(word) for word in container["command"]]
    return process(Process, argv, name=job, env=env | of_services, place=node, cwd=home)
