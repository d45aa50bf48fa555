"""`make soak` applies the manifests to a real API server and its controllers. There is no kubelet, so no pod runs."""

from __future__ import annotations

import base64
import json
import os
import secrets
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from launch import output_of, run_diloco, run_program
from launched import until
from pods import write_manifests
from walkthrough import DOCS, blocks

from diloco._lab.testing import Host, Process

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
INSTALLED = Path(__file__).parents[3] / "build/kubernetes"


def programs() -> dict[str, str]:
    """From PATH, or else from conda-forge."""
    path = f"{os.environ['PATH']}:{INSTALLED / 'bin'}"
    if not all(shutil.which(name, path=path) for name in PROGRAMS):
        assert shutil.which("micromamba"), f"expected {', '.join(PROGRAMS)} on PATH, or micromamba to install them"
        create = ["micromamba", "create", "-y", "-p", INSTALLED, "--override-channels", "-c", "conda-forge"]
        output_of(*create, "kubernetes-server", "kubernetes-client", "etcd", "openssl", timeout_s=900)
    return {name: str(shutil.which(name, path=path)) for name in PROGRAMS}


class ControlPlane:
    """It has a network namespace to itself, so the programs' default ports are free."""

    def __init__(self, home: Path, host: Host, process: Callable[..., Any]) -> None:
        found, token, key, config = programs(), secrets.token_hex(), home / "accounts.key", home / "kubeconfig"
        self._host, self._kubectl = host, [found["kubectl"], f"--kubeconfig={config}", f"--cache-dir={home / 'cache'}"]
        output_of(found["openssl"], "genrsa", "-out", key, 2048)
        (home / "tokens").write_text(f"{token},admin,1,system:masters\n")
        self.ask(
            "config",
            "set-cluster",
            "test",
            "--server=https://127.0.0.1:6443",
            f"--certificate-authority={home / 'apiserver.crt'}",
        )
        self.ask("config", "set-credentials", "admin", f"--token={token}")
        self.ask("config", "set-context", "test", "--cluster=test", "--user=admin", "--namespace=training")
        self.ask("config", "use-context", "test")

        def daemon(name: str, *flags: str) -> Process:
            return process(Process, [found[name], *flags], name=name, place=host)

        daemon("etcd", f"--data-dir={home / 'etcd'}")
        flags = ["--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={home}", f"--token-auth-file={home / 'tokens'}"]
        flags += [
            "--bind-address=127.0.0.1",
            "--advertise-address=10.99.0.1",
            "--service-cluster-ip-range=10.96.0.0/24",
        ]
        flags += [f"--service-account-{name}-file={key}" for name in ("key", "signing-key")]
        server = daemon("kube-apiserver", *flags, "--service-account-issuer=test", "--authorization-mode=RBAC")
        until(lambda: run_program(*self._kubectl, "get", "--raw=/readyz", place=host).returncode == 0, server.tail)
        flags = [f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"]
        controllers = daemon("kube-controller-manager", *flags, f"--flex-volume-plugin-dir={home / 'plugins'}")
        self.ask("create", "namespace", "training")
        self.ask("label", "namespace", "training", "pod-security.kubernetes.io/enforce=restricted")
        until(lambda: self.get("serviceaccounts"), controllers.tail)

    def ask(self, *words: object) -> str:
        return output_of(*self._kubectl, *words, place=self._host)

    def apply(self, file: Path) -> None:
        self.ask("apply", "--validate=strict", "--warnings-as-errors", "-f", file)

    def get(self, kind: str) -> dict[str, Any]:
        return {one["metadata"]["name"]: one for one in json.loads(self.ask("get", kind, "-o", "json"))["items"]}

    def pods(self, count: int) -> list[Any]:
        until(lambda: len(self.get("pods")) == count, lambda: self.ask("get", "pods,events"))
        return list(self.get("pods").values())


@pytest.mark.netns
def test_a_restricted_namespace_admits_all_pods_and_keeps_the_volume(sized, host, process, tmp_path: Path) -> None:
    if not sized("API servers", 0, 1):
        pytest.skip("only `make soak` installs Kubernetes")
    cluster = ControlPlane(tmp_path, host("cluster"), process)

    def written(name: str, *words: object) -> Path:
        write_manifests(tmp_path / name, *words, "train.py")
        return tmp_path / name / "My run/kubernetes.json"

    with pytest.raises(AssertionError, match="violates PodSecurity"):
        cluster.apply(written("as root").with_name("reader.json"))

    plain = written("plain", "--run-as", 1000, "--preset", "auto", "--learners", 2, "--ranks", 8)
    cluster.apply(plain)
    volumes = [one for pod in cluster.pods(6) for one in pod["spec"]["volumes"] if "persistentVolumeClaim" in one]
    claims = cluster.get("pvc")
    assert sorted(one["persistentVolumeClaim"]["claimName"] for one in volumes) == sorted([*claims, *claims])
    cluster.ask("delete", "-f", plain)
    cluster.pods(0)
    cluster.apply(plain.with_name("reader.json"))
    cluster.apply(plain)
    cluster.pods(9)
    for name, claim in claims.items():
        kept = cluster.get("pvc")[name]["metadata"]
        assert kept["uid"] == claim["metadata"]["uid"] and not {"deletionTimestamp", "ownerReferences"} & kept.keys()

    shards = ["--shards", 2, "--shard-nodes", "--claim", "shared", "--http", "0.0.0.0:9400", "--http-public"]
    first = written("first", "--run-as", 1000, "--listen", "10.99.0.2:7000,10.99.0.3:7000", "--learners", 0, *shards)
    cluster.apply(first)
    assert run_diloco("invite", first.parent, "lyon", cwd=tmp_path).returncode == 0
    cluster.apply(first)
    lists = [base64.b64decode(one["data"].get("allowed", "")) for one in cluster.get("secrets").values()]
    assert sum(b" lyon.learner-*" in one for one in lists) == 1
    join = "--join", tmp_path / "lyon.invite", "--learners", 2, "--nodes", 2, "--claim", "shared"
    cluster.apply(written("lyon", "--run-as", 1000, *join))
    pods = cluster.pods(9 + 2 + 5)
    assert {pod["status"]["qosClass"] for pod in pods} == {"Burstable"}
    nodes = [pod["spec"] for pod in pods if "-learner-" in pod["metadata"]["name"] and "subdomain" in pod["spec"]]
    assert len(nodes) == 4
    for spec in nodes:
        assert f"={spec['hostname']}.{spec['subdomain']}" in str(spec["containers"][0]["env"])
        assert cluster.get("services")[spec["subdomain"]]["spec"]["clusterIP"] == "None"


@pytest.mark.netns
def test_the_guides_commands_make_and_remove_every_object(sized, host, process, tmp_path, monkeypatch) -> None:
    if not sized("API servers", 0, 1):
        pytest.skip("only `make soak` installs Kubernetes")
    monkeypatch.chdir(tmp_path)
    cluster = ControlPlane(tmp_path, host("cluster"), process)
    commands = "".join(blocks(DOCS / "guides/clusters.md", "sh", "Kubernetes")).splitlines()
    assert run_diloco(*commands[1].split()[1:], cwd=tmp_path).returncode == 0
    for command in commands:
        if command.startswith(("kubectl apply", "kubectl delete")):
            command = command.replace("$RUN", Path("run1/keys/name").read_text()).replace("run1/", f"{tmp_path}/run1/")
            cluster.ask(*command.split()[1:])
            if "apply" in command:
                cluster.pods(9 if "reader" in command else 6)
    assert not cluster.pods(0) and not cluster.get("pvc,jobs,secrets,services")
