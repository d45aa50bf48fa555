"""A launched learner leaves the template of its model in the run's directory."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor, nn

from diloco._base.errors import name_list
from diloco._base.light import light
from diloco._base.safetensors import lay_out
from diloco._checkpoint.atomic import replacing, sha256_of, write_hashed
from diloco._checkpoint.export.template import TEMPLATE, Entry, Template, read_template, write_template
from diloco._checkpoint.export.uploader import Uploader
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.template.frameworks import framework_of
from diloco._learner.template.hints import OUTSIDE, given_tokenizer, hints_of
from diloco._learner.template.subject import Describe, Subject, saved_tensors
from diloco._model.dtensor import is_sharded, unsharded
from diloco._model.parameters import Parameter, cleanly_named, without_wrappers
from diloco._model.values.digests import digests
from diloco._model.values.untrained import is_readable


def leave_template(session: Session, replica: Replica, uploader: Uploader | None) -> None:
    """Writes the export template. All ranks call it together, and a failure is only a warning."""
    model = replica.model
    if not uploader:
        return
    if isinstance(model, nn.Module) and not (session.ranks.island and session.ranks.island.model.stages > 1):
        original = hints_of(model).original or model
        if found := framework_of(original) or _without_framework(original, replica):
            with ExitStack() as held:
                _Writer(session, replica, model, uploader, held).write(original, *found)
    if session.ranks.rank == 0:
        uploader.discard_received()


def _without_framework(model: nn.Module, replica: Replica) -> tuple[nn.Module, Describe] | None:
    """Describes a plain module, if it needs frozen tensors that the run's weights lack."""
    untrained = replica.untrained

    def describe(subject: Subject, _: Path) -> Template:
        common = subject.trained | untrained.frozen.constant()
        common |= {one.name for one in untrained.buffers} | {one.name for one in untrained.masks}
        entries = {entry.source: entry for entry in subject.entries.values() if entry.source in common}
        return Template("torch", entries, "safetensors.torch.load_model(model, PATH)")

    return None if untrained.frozen.are_held() else (model, describe)


class _Writer:
    """Writes the files on rank 0. The other ranks help it to gather sharded tensors."""

    def __init__(
        self, session: Session, replica: Replica, model: nn.Module, uploader: Uploader, held: ExitStack
    ) -> None:
        self._session, self._replica, self._uploader, self._held = session, replica, uploader, held
        self._folder = Path()  # of the rank that writes
        self._tensors = dict(cleanly_named(list(saved_tensors(model))))
        self._failed = self._writes = self._is_alone = False
        self._written_sha256 = ""

    def write(self, original: nn.Module, module: nn.Module, describe: Describe) -> None:
        session, template, lacking = self._session, None, []
        with self._or_warning():
            if session.ranks.rank == 0 and self._lock():
                others = Path(self._held.enter_context(tempfile.TemporaryDirectory()))
                template = describe(self._subject(original, module), others)
                lacking = self._lacking(template)
        untrained = self._store(session.ranks.of_leader(lambda: lacking))
        if template and not self._failed:
            with self._or_warning():
                sha256 = (self._written_sha256 or _stored_sha256(self._folder / untrained)) if untrained else None
                write_template(self._folder / TEMPLATE, template._replace(untrained=untrained, sha256=sha256), others)
                for file in [*self._folder.glob("form-*"), *self._folder.glob(f"{TEMPLATE}.*")]:
                    if file.name != untrained and self._is_alone:
                        file.unlink()
                self._uploader.send(*(self._folder / name for name in (untrained, TEMPLATE) if name))

    def _lock(self) -> bool:
        """Locks the template. Returns False if another learner is writing the same."""
        self._folder = self._uploader.folder()
        self._folder.mkdir(parents=True, exist_ok=True)
        answer = light.try_lock(self._held.enter_context((self._folder / "form.lock").open("a")).fileno())
        self._writes, self._is_alone = answer != "held", answer == "locked"
        return self._writes

    def _subject(self, original: nn.Module, module: nn.Module) -> Subject:
        first = {alias: one.name for one in self._replica.parameters for alias in one.aliases}
        pairs = reversed(cleanly_named(list(saved_tensors(original))))
        of = {tensor: Entry(first.get(name, name), list(self._tensors[name].shape)) for name, tensor in pairs}
        entries = {without_wrappers(name): of[tensor] for name, tensor in saved_tensors(module)}
        return Subject(module, entries, {one.name for one in self._replica.parameters}, given_tokenizer(original))

    def _lacking(self, template: Template) -> list[str]:
        """Lists the sources that the syncer does not have, in the order of their file."""
        sources = {entry.source for entry in template.entries.values()}
        trained = {one.name for one in self._replica.parameters}
        if absent := sorted(name for name in trained - sources if not name.startswith(OUTSIDE)):
            raise ValueError(f"its framework does not save the trained parameters {name_list(absent)}")
        lacking = sorted(sources - trained - {buffer.name for buffer, _ in self._replica.anchors.of_buffers()})
        if unfit := [name for name in lacking if not is_readable(self._tensors[name])]:
            raise ValueError(f"expected dense tensors, and {name_list(unfit)} are none")
        return list(_laid_out({name: self._tensors[name] for name in lacking})[1])

    def _store(self, names: list[str]) -> str:
        """Returns the name of their file. That depends on their values, so a restart does not write them again."""
        if not names:
            return ""
        session = self._session
        tensors = {name: self._tensors[name].detach() for name in names}
        found = digests([Parameter(*pair) for pair in tensors.items()], [], session.ranks.gather)
        file = self._folder / f"form-{hashlib.sha256(str(sorted(found.items())).encode()).hexdigest()[:16]}.safetensors"
        if not session.ranks.of_leader(file.exists):
            gathered = (unsharded(one) if is_sharded(one) else one for one in tensors.values())
            if session.ranks.rank == 0:
                with self._or_warning():
                    self._written_sha256 = _write_tensors(file, tensors, gathered)
            for _ in gathered:  # The ranks stay in step, also when the disk is full.
                pass
            session.ranks.await_writers()
        return file.name

    @contextmanager
    def _or_warning(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # of the disk, or of the framework
            self._failed = True
            advice = "Let the script save its model after close(finish=True), or use model.safetensors"
            earlier = self._folder / TEMPLATE
            if self._writes and os.path.exists(earlier):
                if isinstance(error, OSError):  # A restart on a full disk must not cost the folder.
                    advice = "The folder gets the configuration and the tokenizer of an earlier start"
                else:
                    with suppress(OSError):
                        earlier.unlink()
            self._session.warn("no-model-folder", f"the launcher cannot make a folder of this model: {error}. {advice}")


def _laid_out(tensors: dict[str, Tensor]) -> tuple[bytes, dict[str, slice]]:
    return lay_out({name: (one.dtype, one.shape) for name, one in tensors.items()}, {})


def _write_tensors(file: Path, tensors: dict[str, Tensor], values: Iterator[Tensor]) -> str:
    """Writes a safetensors file, and returns its SHA-256."""
    data = (one.cpu().contiguous().view(-1).view(torch.uint8).numpy().data for one in values)
    with replacing(file) as draft:
        return write_hashed(draft, chain([_laid_out(tensors)[0]], data))


def _stored_sha256(file: Path) -> str:
    """Returns the checksum of frozen weights from an earlier start. A new one would hide any damage since then."""
    with suppress(OSError, ValueError):
        if (earlier := read_template(file.with_name(TEMPLATE))).untrained == file.name and earlier.sha256:
            return earlier.sha256
    return sha256_of(file)
