"""A learner's machine: can it reach the syncer, does its model fit the run, and can link and memory carry it?"""

from __future__ import annotations

import errno
import json
import math
import os
import shlex
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import torch

from diloco._base import config, shard_status
from diloco._base.display.units import bit_rate, duration, size
from diloco._base.errors import code_of
from diloco._base.footprint import Footprint
from diloco._base.light import light
from diloco._C_light import SiteSetup
from diloco._model.native import _C
from diloco._model.parameters import Spec
from diloco._tools.doctor import machine
from diloco._tools.doctor.model import fingerprint, load_specs, parameter_count
from diloco._tools.doctor.report import Report, Wrong, report_interval
from diloco._tools.doctor.samples import merge_seconds
from diloco._tools.forecast import running
from diloco._tools.forecast.simulated import simulate
from diloco._tools.report import cores

_CONNECT_S = 5.0
_ASSUMED_STEP_S = 1.0


@dataclass
class LearnerSide:
    """What to look at. `model`: see model.py; `step_s`: of one optimizer step, 0 = not known; `keys`: as
    config.key_files() gives them."""

    syncer: str
    model: str = ""
    step_s: float = 0.0
    timeout_s: float = 60.0
    keys: tuple[str, str] = ("", "")
    memory: Callable[[], machine.Memory] = field(default=machine.memory)
    is_invited: bool = False  # The way to the syncer has been checked, and a launch will set the run's id.


def check_learner(asked: LearnerSide) -> Report:
    """Every check in turn; one that needs what an earlier one did not get is skipped. ValueError: malformed
    address."""
    return _Learner(asked).run()


class _Learner:
    def __init__(self, asked: LearnerSide) -> None:
        self.asked = asked
        self.deadline = time.monotonic() + asked.timeout_s
        for one in asked.syncer.split(","):
            host, port = machine.split_endpoint(one)
            if host in machine.EVERYWHERE or port == 0:
                raise ValueError(
                    "--syncer: expected the address that learners connect to, such as 10.0.0.1:29400, got "
                    f"'{one}', one to listen on"
                )
        self.shards = shard_status.addresses(asked.syncer)
        self.address = self.shards[0]  # of the shard that is being looked at
        self.resolved = ""  # the address of its host that learners dial
        self.answers: list[shard_status.Answer] = []
        self.report = Report("learner", f"DILOCO_SYNCER={','.join(self.shards)} python train.py")
        self.status: dict[str, Any] = {}
        self.specs: list[Spec] = []
        self.link: _C.LinkProbe | None = None
        self.own = config.take_own_settings({})

    @property
    def host(self) -> str:
        return machine.split_endpoint(self.address)[0]

    @property
    def port(self) -> int:
        return machine.split_endpoint(self.address)[1]

    def run(self) -> Report:
        reach = (("address", self.check_address), ("connect", self.check_connect), ("syncer", self.check_syncer))
        there = all(self.check_shard(shard, reach[-1:] if self.asked.is_invited else reach) for shard in self.shards)
        if there and self.report.check("shards", self.check_shards):
            self.report.check("clock", self.check_clock)
            self.report.check("settings", self.check_settings)
            for shard in self.shards:
                self.check_shard(shard, [("link", self.check_link)])
        self.report.check("model", self.check_model)
        if self.specs and self.status:
            self.report.check("memory", self.check_memory)
            if self.link:
                self.report.check("window", self.check_window)
                self.report.check("interval", self.check_interval)
        return self.report

    def check_shard(self, address: str, checks: Sequence[tuple[str, Callable[[], None]]]) -> bool:
        self.address = address
        return all(self.report.check(name, look) for name, look in checks)

    def check_shards(self) -> None:
        try:
            shard_status.check(self.answers)
        except ValueError as error:
            raise Wrong(str(error)) from None
        self.status = shard_status.joined(self.answers)
        if len(self.shards) > 1:
            self.report.add("shards", "ok", f"the {len(self.shards)} shards of one run, in order")

    def left_s(self) -> float:
        return max(0.1, self.deadline - time.monotonic())

    def check_address(self) -> None:
        try:
            addresses = machine.resolve(self.host)
        except OSError as error:
            raise Wrong(
                f"expected the name or IP address of the syncer's host, got '{self.host}', which does not resolve "
                f"({error.strerror}); check the spelling, or give its IP address",
                next=f"getent ahosts {self.host}",
            ) from None
        self.resolved = addresses[0]
        named = self.host not in (*addresses, "localhost")
        text = f"{self.host} is {', '.join(addresses)}" if named else self.host
        if misleading := named and all(machine.is_loopback(one) for one in addresses):
            text += (
                ": loopback, this machine itself (a line in /etc/hosts?); a syncer on another host is not reached by "
                "that name, give its address"
            )
        self.report.add("address", "note" if misleading else "ok", text, addresses=addresses)

    def check_connect(self) -> None:
        start = time.monotonic()
        try:
            with socket.create_connection((self.resolved, self.port), min(_CONNECT_S, self.left_s())) as opened:
                took = time.monotonic() - start
                local, _ = socket.getnameinfo(opened.getsockname(), socket.NI_NUMERICHOST)
        except OSError as error:
            raise Wrong(*self._why_no_connection(error, time.monotonic() - start)) from None
        interface = machine.interface_of(local)
        self.report.add(
            "connect",
            "ok",
            f"{self.resolved} port {self.port} answers in {duration(took)}; from here by {local} "
            f"({interface or 'unknown'})",
            local_address=local,
            interface=interface,
            connect_s=took,
        )

    def _why_no_connection(self, error: OSError, took: float) -> tuple[str, str]:
        """The text and the next command."""
        where = f"expected a syncer at {self.address}, got "
        if error.errno == errno.ECONNREFUSED:
            if machine.is_loopback(self.resolved):
                return (
                    f"{where}'connection refused': nothing listens on that port of this machine; start diloco-syncer",
                    f"diloco-syncer --bind {shlex.quote(self.address)}",
                )
            bind = shlex.quote(f"{machine.all_addresses_like(self.resolved)}:{self.port}")
            return (
                f"{where}'connection refused': the host is there and nothing listens on the port (or only on its "
                "loopback); start diloco-syncer there, off loopback with --bind and keys",
                f"diloco doctor --bind {bind}   # on the syncer's machine",
            )
        if isinstance(error, TimeoutError) or error.errno == errno.ETIMEDOUT:
            return (
                f"{where}no answer within {duration(took)}: the host is down or a firewall drops the packets; only "
                "this port of the syncer's host has to be open, to TCP connections from here",
                f"ping -c 3 {self.host}",
            )
        return (
            f"{where}'{error.strerror or error}': no way leads there from this machine; check address, interface and "
            f"routes",
            f"ip route get {self.resolved.replace('%', ' oif ')}",
        )

    def check_syncer(self) -> None:
        try:
            status = json.loads(light.query_status(self.address, min(10.0, self.left_s()), self.asked.keys))
        except ValueError as error:  # a key file
            raise Wrong(str(error), next="diloco keygen --help") from None
        except ConnectionError as error:
            raise self._why_no_status(str(error), code_of(error)) from None
        self.answers.append(shard_status.Answer(self.address, status, ""))
        learners = status["learners"]
        here = sum(one["state"] != "gone" for one in learners)
        most = int(status["settings"]["max_learners"])
        text = (
            f"a diloco syncer, protocol {_C.PROTOCOL_VERSION}, syncer epoch {status['epoch']}, {status['mode']}; "
            f"{here} of at most {most} learners are here"
        )
        if here >= most:
            raise Wrong(
                f"{text}: expected room for one more; let one leave, or start the syncer with a larger max_learners"
            )
        waiting = status["waiting"]
        text += f"; it waits: {waiting}" if here and waiting else ""
        self.report.add("syncer", "ok", text, protocol=_C.PROTOCOL_VERSION, learners=here)

    def _why_no_status(self, said: str, code: str) -> Wrong:
        if code in ("key-not-admitted", "other-run"):
            return Wrong(said)
        if code == "other-protocol":
            with suppress(ConnectionError):
                protocol, _, text = _C.ask_protocol(self.address, min(10.0, self.left_s()), self.asked.keys)
                if protocol != _C.PROTOCOL_VERSION:
                    return Wrong(
                        f"expected a syncer of protocol {_C.PROTOCOL_VERSION}, got one of protocol {protocol}: {text}",
                        next="diloco --version   # on both machines",
                        protocol=protocol,
                    )
        return Wrong(
            f"expected a diloco syncer at {self.address}, got something else that listens there: {said}"
            + config.torchrun_hint(self.port),
            next=f"ss -ltnp 'sport = :{self.port}'   # on the syncer's machine",
        )

    def check_clock(self) -> None:
        before = time.time()
        try:
            now = json.loads(light.query_status(self.address, min(10.0, self.left_s()), self.asked.keys))["time"]
        except ConnectionError as error:
            raise Wrong(str(error)) from None
        after = time.time()
        ahead = now - (before + after) / 2
        text = f"the syncer's is {abs(ahead):.3f} s {'ahead of' if ahead > 0 else 'behind'} this one"
        self.report.add(
            "clock",
            "ok" if abs(ahead) < 1.0 + (after - before) else "note",
            f"{text}, to {duration((after - before) / 2)}; it only matters to who compares time stamps in logs",
            ahead_s=ahead,
        )

    def check_settings(self) -> None:
        """What the environment says here must be what the run has, or the learner is refused."""
        try:
            ours = config.environment_settings()
        except ValueError as error:
            raise Wrong(str(error), next="env | grep DILOCO_") from None
        self.own = config.take_own_settings(ours)
        run_id = "" if self.asked.is_invited else self.status["settings"]["run_id"]
        theirs = {**self.status["settings"], "run_id": run_id or ours.get("run_id", "")}
        for name, value in {"run_id": "", **ours}.items():
            if value != theirs[name]:
                raise Wrong(
                    f"{name}: expected what the run has, '{theirs[name]}', got '{value}' here; settings live on the "
                    f"syncer: {'set' if name == 'run_id' else 'unset'} DILOCO_{name.upper()}",
                    next=f"export DILOCO_RUN_ID={shlex.quote(run_id)}"
                    if name == "run_id"
                    else f"unset DILOCO_{name.upper()}",
                )
        named = ", ".join(sorted(ours)) or "none"
        self.report.add("settings", "ok", f"those of the run; named here by DILOCO_* variables: {named}")

    def check_link(self) -> None:
        try:
            link = _C.probe_link(self.address, self.left_s(), self.asked.keys)
        except ConnectionError as error:
            raise Wrong(
                f"expected to measure the link, got: {error}",
                next=f"diloco doctor --syncer {shlex.quote(self.address)} --timeout-s {2 * self.asked.timeout_s:g}",
            ) from None
        if self.link is None or link.up_bytes_per_s < self.link.up_bytes_per_s:  # the slowest shard's counts
            self.link = link
        waited = f"; waited {duration(link.waited_s)} for a turn" if link.waited_s > 1 else ""
        self.report.add(
            "link",
            "ok",
            f"up {bit_rate(link.up_bytes_per_s)}, down {bit_rate(link.down_bytes_per_s)} over one connection, round "
            f"trip {duration(link.round_trip_s)}; measured with {size(link.up_bytes)} and "
            f"{size(link.down_bytes)}{waited}",
            up_bytes_per_s=link.up_bytes_per_s,
            down_bytes_per_s=link.down_bytes_per_s,
            round_trip_s=link.round_trip_s,
        )

    def check_model(self) -> None:
        runs: list[Spec] | None = None
        if self.status:
            try:
                runs = _C.run_layout(self.address, self.left_s(), self.asked.keys)
            except ConnectionError as error:
                raise Wrong(f"expected the run's parameters from {self.address}, got: {error}") from None
        if not self.asked.model:
            self.specs = runs or []
            known = f"; the run's is {_describe(runs)}" if runs else ""
            return self.report.add("model", "skipped", f"give --model module:function to compare it{known}")
        self.specs = load_specs(self.asked.model)
        try:
            difference = _C.layout_difference(self.specs, runs) if runs else ""
        except ValueError as error:
            raise Wrong(f"--model {self.asked.model}: {error}") from None
        text = _describe(self.specs)
        if difference:
            from_file = os.path.isfile(self.asked.model)
            file = " (a file need not tell which tensors are trained or tied; a function does)" if from_file else ""
            raise Wrong(
                f"{difference}; every learner of a run trains the same model (for another model start another "
                f"syncer){file}",
                fingerprint=fingerprint(self.specs),
                run_fingerprint=fingerprint(runs or []),
            )
        rest = "the run has the same" if runs else "no learner has joined yet: the run will have this one"
        self.report.add("model", "ok", f"{text}; {rest}", fingerprint=fingerprint(self.specs))

    def check_memory(self) -> None:
        settings = self.status["settings"]
        budget, _ = _C.memory_budget(self.specs, settings, self.own["staging_bytes"], 1)
        have = self.asked.memory()
        text = (
            f"{size(budget.usual())} of host memory most of the time (anchors {size(budget.anchors)}, staged and sent "
            f"copies {size(budget.copies)}, left out {size(budget.residuals)}, arriving {size(budget.arriving)}), at "
            f"most {size(budget.most())}, beside the model and its optimizer; {size(have.available)} are available, "
            f"bound by {have.bound}{_device_path(self.own['device_buffer_bytes'])}"
        )
        values: dict[str, Any] = {
            "usual_bytes": budget.usual(),
            "most_bytes": budget.most(),
            "available_bytes": have.available,
        }
        least = budget.usual() - budget.copies
        if budget.usual() > have.available:
            bound = max(0, have.available - least)
            advice = f"set DILOCO_STAGING_BYTES={bound} or free memory" if bound else "free memory or raise that bound"
            raise Wrong(
                f"expected at least {size(budget.usual())} available, got {size(have.available)}: {text}; {advice}",
                **values,
            )
        needs = Footprint(parameter_count(self.specs), is_joined=True)
        values |= {"peak_bytes": needs.learner_memory, "disk_bytes": needs.disk}
        text += (
            f". Launched with Adam and preset = auto, it peaks at {size(needs.learner_memory)} during a snapshot, and "
            f"a joined site with one learner needs {size(needs.disk)} of disk"
        )
        self.report.add(
            "memory", "ok" if max(budget.most(), needs.learner_memory) <= have.available else "note", text, **values
        )

    def check_window(self) -> None:
        """No more than the credit windows of all lanes flows in a round trip."""
        assert self.link
        window, lanes = (int(self.status["settings"][name]) for name in ("credit_window_bytes", "lanes"))
        rate = max(self.link.up_bytes_per_s, self.link.down_bytes_per_s)
        if (least := math.ceil(rate * self.link.round_trip_s / lanes)) > window:
            text = (
                f"credit_window_bytes = {window} leaves {bit_rate(lanes * window / self.link.round_trip_s)} of this "
                f"link; give the syncer a credit_window_bytes of at least {least}"
            )
            self.report.add("window", "note", text, least_bytes=least)

    def check_interval(self) -> None:
        assert self.link
        status, on_device = self.status, "merge_device" in self.status
        (step_s, whose), merge_s = self.step_time(), status["timings"]["expected_merge_s_per_sync"]
        assumed = f"A step takes {duration(step_s)} ({whose})."
        if not merge_s and on_device:
            assumed += " The syncer has not timed its merge yet, so that is left out."
        elif not merge_s:
            merge_s = merge_seconds(self.specs, status["settings"], status["quorum"], cores()) / len(self.shards)
            assumed += " The syncer has not timed its merge yet, so this assumes a machine like this one for it."
        rates, delay_s = (self.link.up_bytes_per_s, self.link.down_bytes_per_s), self.link.round_trip_s / 2
        learners = [SiteSetup(1, step_s, 0.0, *rates, delay_s)]
        learners += [running.site_of(row) for row in status["learners"] if row["state"] == "live" and row["step_s"]]
        setup = running.setup_with(status, learners, merge_s, _C.fragment_loads(self.specs, status["settings"]))
        try:
            report_interval(self.report, simulate(setup), assumed, merges_on_gpu=on_device)
        except ValueError as error:
            raise Wrong(str(error)) from None

    def step_time(self) -> tuple[float, str]:
        if self.asked.step_s > 0:
            return self.asked.step_s, "as given"
        if (measured := float(self.status["timings"]["step_s"])) > 0:
            return measured, "what the run's learners take"
        return _ASSUMED_STEP_S, "assumed; give --step-s"


def _describe(tensors: list[Spec]) -> str:
    count = sum(math.prod(shape) for _, shape, _, _ in tensors)
    return f"{len(tensors)} tensors, {count} parameters, fingerprint {fingerprint(tensors)}"


def _device_path(buffer_bytes: int) -> str:
    device = torch.accelerator.current_accelerator(check_available=True)
    if device is None:
        return ""
    kernels = "has" if light.CUDA_KERNELS else "has no"
    return (
        f". Parameters on {device.type} are copied asynchronously through {size(buffer_bytes)} of device "
        f"memory, by default more for a large model, and as much pinned memory. This build {kernels} CUDA kernels"
    )
