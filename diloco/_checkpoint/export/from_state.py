"""Reads the weights of a state directory or a snapshot, without torch and one fragment at a time."""

from __future__ import annotations

from pathlib import Path

from diloco._base.light import light
from diloco._checkpoint.export.model_file import ExportedTensor, ModelFile
from diloco._checkpoint.export.to_file import drafted

_PIECE = 1 << 19  # So many values are rounded at a time, which stay in the cache.


class UnreadableError(OSError):
    """Says that the stored state cannot be read, as opposed to a failure of the file that is being written."""


class StoredWeights:
    def __init__(self, folder: Path) -> None:
        self._folder = str(folder)
        tensors, fixed, self._fragments = light.stored_model(self._folder)
        self.model = ModelFile([ExportedTensor(*one) for one in tensors], fixed)
        self.versions: list[tuple[int, int]] = []  # of the last export, by fragment
        self.damage: list[str] = []  # what that had to leave out

    def export(self, file: Path, extra_files: Path) -> None:
        self.versions.clear()
        with drafted(self.model, file, extra_files) as draft:
            for index, (_, blocks) in enumerate(self._fragments):
                values = self._read(index)
                for name, first, numel in blocks:
                    for at in range(0, numel, _PIECE):
                        draft.write_f32(name, 4 * (first + at), values[at : min(at + _PIECE, numel)])
                    values = values[numel:]
                del values

    def _read(self, fragment: int) -> memoryview:
        try:
            version, values, damage = light.stored_fragment(self._folder, fragment)
        except OSError as error:
            raise UnreadableError(str(error)) from None
        self.versions.append(version)
        self.damage += [text for text in damage if text not in self.damage]
        return values.data
