"""The syncer's machine: would diloco-syncer start with these options, who could reach it, is there room for a run?"""

from __future__ import annotations

import errno
import json
import shlex
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from diloco._base import config
from diloco._base.display.units import size
from diloco._base.errors import counted
from diloco._base.footprint import Footprint
from diloco._base.light import light
from diloco._model.native import _C
from diloco._tools.doctor import machine
from diloco._tools.doctor.model import fingerprint, load_specs, parameter_count
from diloco._tools.doctor.report import Report, Wrong

_QUESTION_S = 1.0  # to whoever has the port: a syncer of this machine answers in milliseconds


@dataclass
class SyncerSide:
    """What to look at: the options diloco-syncer is going to be started with.

    settings: name and text, beside DILOCO_* variables and `config_file`. `learners`: how many are expected at a time,
    0 = min_quorum.
    """

    bind: str = "127.0.0.1:29400"
    insecure: bool = False
    key_file: str = ""
    allow_list: str = ""
    settings: Mapping[str, str] = field(default_factory=dict)
    config_file: str = ""
    model: str = ""
    learners: int = 0
    memory: Callable[[], machine.Memory] = field(default=machine.memory)
    open_files_limit: Callable[[], int] = field(default=machine.open_files_limit)
    merge_threads: int = 0
    merge_device: str = ""


def check_syncer(asked: SyncerSide) -> Report:
    """Every check in turn. Nothing is started; the port is tried and given back. ValueError: malformed address."""
    return _Syncer(asked).run()


class _Syncer:
    def __init__(self, asked: SyncerSide) -> None:
        self.asked = asked
        self.host, self.port = machine.split_endpoint(asked.bind)
        self.everywhere = self.host in machine.EVERYWHERE
        self.addresses: list[str] = []  # it would listen on
        self.settings: dict[str, str] = {}
        self.allowed = 0  # keys that may connect
        self.report = Report("syncer", self.command())

    def command(self) -> str:
        """As it is going to be started."""
        device, threads = self.asked.merge_device, self.asked.merge_threads
        words = ["diloco", "syncer", "--merge-device", device] if device else ["diloco-syncer"]
        words += ["--bind", machine.endpoint(self.host, self.port)]
        words += ["--merge-threads", str(threads)] if threads else []
        words += ["--insecure"] if self.asked.insecure else []
        words += ["--key-file", self.asked.key_file] if self.asked.key_file else []
        words += ["--allow-list", self.asked.allow_list] if self.asked.allow_list else []
        words += ["--config", self.asked.config_file] if self.asked.config_file else []
        for name, value in self.asked.settings.items():
            words += [f"--{name.replace('_', '-')}", value]
        return shlex.join(words)

    def run(self) -> Report:
        if self.asked.key_file or self.asked.allow_list:
            self.report.check("keys", self.check_keys)
        if self.report.check("address", self.check_address):
            self.report.check("reach", self.check_reach)
            self.report.check("port", self.check_port)
        if self.report.check("settings", self.check_settings):
            self.report.check("descriptors", self.check_descriptors)
            if not self.asked.model or self.report.check("model", self.load_model):
                self.report.check("memory", self.check_memory)
        now = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        text = f"{now}; it is used in time stamps of logs only, never to tell who is alive"
        self.report.add("clock", "ok", text, time=time.time())
        return self.report

    def check_keys(self) -> None:
        try:
            self.allowed = _C.allowed_keys(self.asked.key_file, self.asked.allow_list)
        except ValueError as error:
            raise Wrong(str(error), next="diloco keygen --help") from None
        self.report.add(
            "keys", "ok", f"{self.allowed} may connect, and connections are encrypted", allowed=self.allowed
        )

    def check_address(self) -> None:
        ours = machine.interfaces(ipv6=self.host == "::" or not self.everywhere)
        if self.everywhere:  # a link-local address is written differently on every host
            ours = [one for one in ours if "%" not in one.address]
        listed = ", ".join(f"{one.address} ({one.name})" for one in ours)
        if self.everywhere:
            self.addresses = [one.address for one in ours]
            return self.report.add(
                "address", "ok", f"every address of this machine: {listed}", addresses=self.addresses
            )
        try:
            address = machine.resolve(self.host)[0]
        except OSError as error:
            raise Wrong(
                f"--bind: expected an address of this machine ({listed}), got '{self.host}', which does not resolve "
                f"({error.strerror}); give one of them, or {machine.all_addresses_like(self.host)} for all"
            ) from None
        interface = machine.interface_of(address)
        if not interface and not machine.is_loopback(address):
            raise Wrong(
                f"--bind: expected an address of this machine ({listed}), got {address}; give one of them, or "
                f"{machine.all_addresses_like(address)} for all"
            )
        self.addresses = [address]
        name = "" if self.host == address else f"{self.host} is "
        self.report.add(
            "address", "ok", f"{name}{address} ({interface or 'lo'}), of {listed}", addresses=self.addresses
        )

    def check_reach(self) -> None:
        if all(machine.is_loopback(address) for address in self.addresses):
            text = (
                "loopback: only processes of this machine get there; learners on other hosts need an SSH tunnel, or "
                f"--bind {machine.all_addresses_like(self.host)}:{self.port} and keys"
            )
            if not self.host.startswith(("127.", "::", "localhost")):
                text = (
                    f"the name '{self.host}' leads to {text}. Perhaps a line in /etc/hosts is meant for something else"
                )
            return self.report.add("reach", "note", text, loopback=True)
        others = [address for address in self.addresses if not machine.is_loopback(address)]
        where = ", ".join(machine.endpoint(address, self.port) for address in others)
        if self.allowed:
            text = f"learners dial {where}: open that TCP port, and no other, in the firewall"
            return self.report.add("reach", "ok", text, loopback=False)
        if not self.asked.insecure:
            raise Wrong(
                f"{where} can be reached from other machines: expected keys (--key-file and --allow-list), a loopback "
                "address, or --insecure if everybody who can reach that port is trusted",
                next="diloco keygen syncer learner-1 learner-2",
            )
        self.report.add(
            "reach",
            "note",
            f"learners dial {where}: open that TCP port, and no other, in the firewall. --insecure means no "
            "encryption and no keys: whoever reaches it can read the weights and take part",
            loopback=False,
        )

    def check_port(self) -> None:
        host = self.host.replace("*", "0.0.0.0") if self.everywhere else self.addresses[0]
        try:
            family, *_, where = socket.getaddrinfo(host, self.port, flags=socket.AI_NUMERICHOST)[0]
            with socket.socket(family) as tried:
                if family == socket.AF_INET6:
                    tried.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
                tried.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                tried.bind(where)
                tried.listen()
        except OSError as error:
            raise self._why_not_bound(error) from None
        self.report.add("port", "ok", f"{self.port} is free" if self.port else "0: the kernel will choose one")

    def _why_not_bound(self, error: OSError) -> Wrong:
        expected = f"expected that port {self.port} can be listened on, got '{error.strerror}'"
        if error.errno == errno.EACCES:
            return Wrong(f"{expected}; choose a port above 1023")
        if error.errno != errno.EADDRINUSE:
            return Wrong(expected)
        whose = "another program listens there"
        for host in filter(machine.is_loopback, self.addresses) if self.everywhere else self.addresses:
            with suppress(ConnectionError):
                there = machine.endpoint(host, self.port)
                status = json.loads(light.query_status(there, _QUESTION_S, config.key_files(None, None)))
                whose = f"a diloco syncer with {counted(len(status['learners']), 'learner')} already listens there"
                break
        return Wrong(
            f"{expected}: {whose}; end it, or choose another port{config.torchrun_hint(self.port)}",
            next=f"ss -ltnp 'sport = :{self.port}'",
        )

    def check_settings(self) -> None:
        try:
            given = light.settings_from_file(self.asked.config_file) if self.asked.config_file else {}
            given |= config.environment_settings()
            given |= config.setting_texts(self.asked.settings, "--setting", ())
            self.settings = light.complete_settings(given)
        except (ValueError, TypeError) as error:
            raise Wrong(str(error), next="diloco-syncer --help") from None
        named = ", ".join(f"{name} = {self.settings[name]}" for name in sorted(given)) or "all as by default"
        self.report.add("settings", "ok", named)

    def check_descriptors(self) -> None:
        learners, limit = int(self.settings["max_learners"]), self.asked.open_files_limit()
        others, needed = (light.open_files_for(count, int(self.settings["lanes"])) for count in (0, learners))
        each = (needed - others) // learners
        if limit < needed:
            raise Wrong(
                f"expected room for {needed} open descriptors (max_learners = {learners}: {each} connections each, "
                f"and others), got a limit of {limit}; raise it, or lower max_learners to "
                f"{max(1, (limit - others) // each)}",
                next=f"ulimit -n {needed}",
                needed=needed,
                limit=limit,
            )
        self.report.add(
            "descriptors",
            "ok",
            f"{needed} needed for max_learners = {learners}, the limit is {limit}",
            needed=needed,
            limit=limit,
        )

    def load_model(self) -> None:
        self.report.specs = load_specs(self.asked.model)

    def check_memory(self) -> None:
        have = self.asked.memory()
        asked = int(self.settings["payload_memory_bytes"])
        payload = asked or _C.memory_limit_bytes() // 2  # the syncer's default
        whose = "as given" if asked else "half of the usable memory"
        text = (
            f"contributions may take {size(payload)} (payload_memory_bytes, {whose}), {size(have.available)} are "
            f"available, bound by {have.bound}"
        )
        values: dict[str, Any] = {"payload_limit_bytes": payload, "available_bytes": have.available}
        if not self.asked.model:
            enough = payload <= have.available
            text += "" if enough else "; set payload_memory_bytes below that, or the syncer may be killed for it"
            return self.report.add(
                "memory", "ok" if enough else "note", f"{text}. Give --model for what a run takes", **values
            )
        specs = self.report.specs
        learners = self.asked.learners or int(self.settings["min_quorum"])
        _, budget = _C.memory_budget(specs, self.settings, 0, learners)
        base = budget.weights + budget.merging + budget.retained
        values |= {
            "fingerprint": fingerprint(specs),
            "learners": learners,
            "base_bytes": base,
            "least_bytes": budget.least,
            "comfortable_bytes": budget.comfortable,
        }
        needs = Footprint(parameter_count(specs), learners, outer_optimizer=self.settings["outer_optimizer"])
        values |= {"peak_bytes": needs.syncer_memory, "disk_bytes": needs.disk, "snapshots_bytes": needs.snapshots()}
        text = f"the syncer peaks at {size(needs.syncer_memory)} while it writes its state; {text}"
        if budget.least > payload:
            raise Wrong(
                f"expected payload_memory_bytes of at least {budget.least}, got {payload}: learners would be refused; "
                f"raise it or num_fragments. {text}",
                **values,
            )
        if base + budget.least > have.available:
            raise Wrong(
                f"expected {size(needs.syncer_memory)} available, got {size(have.available)}: {text}; free memory, "
                "raise that bound, or take another machine",
                **values,
            )
        tight = budget.comfortable > payload or needs.syncer_memory > have.available
        if base + payload > have.available and not asked:
            bound = max(budget.least, have.available - base)
            text += f"; set payload_memory_bytes = {bound}, or the syncer may be killed before it reaches its own bound"
            tight = True
        self.report.add("memory", "note" if tight else "ok", text, **values)
