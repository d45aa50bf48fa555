"""Checks that a launch may use its --out, which may hold the user's own files or another experiment."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.errors import coded, name_list
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.endings import task_of
from diloco._launcher.state.presence import read_record, write_record
from diloco._launcher.state.timeline_files import has_state

_OF_A_RUN = (".lock", "keys*/syncer.public", "state/manifest*.json", "state/shard-*-of-*", "timeline-*/run.json")
_REPLACED = (
    *("model.safetensors", "outdated.safetensors", "result.json", "launch.json", "events.jsonl", "events-[0-9]*.jsonl"),
    *("address", "job.sh", "kubernetes.json", "reader.json", "rescued", "state/*", "keys/*", "endings/*", "hosted/*"),
)


def check_files(options: LaunchOptions) -> None:
    """Raises CommandError if --out holds no run, but files under names that a launch would replace or remove."""
    out = Path(options.out)
    if any(any(out.glob(pattern)) for pattern in _OF_A_RUN):
        return
    found = (str(one.relative_to(out)) for pattern in _REPLACED for one in out.glob(pattern))
    if names := [name for name in found if not name.endswith("lost+found")]:
        text = f"--out: {out} holds no run, and a launch would replace its {name_list(names)}; choose another directory"
        raise CommandError(coded("start-refused", text))


def check_command(options: LaunchOptions, *, is_meant: bool) -> str:
    """Returns a line for the user if the launch continues a run with another script or other arguments.

    Raises CommandError in that case unless the user has shown that this run `is_meant`, as by naming its --out.
    """
    before = read_record(options.directory.command_file).get("digest")
    is_used = has_state(options) or Path(options.out, "kubernetes.json").exists()
    if not is_used or before == digest_of(options):
        return ""
    if not is_meant:
        text = (
            f"{options.out} has a run that another script or other arguments may have trained. Give --out with a new "
            f"directory to begin anew, or `--out {options.out}` to train that run's model further"
        )
        raise CommandError(coded("start-refused", text))
    text = "The script or its arguments have changed. The run goes on from its own weights, whichever the script loads."
    return text if before else ""


def record_command(options: LaunchOptions, digest: str) -> None:
    options.make_directory()
    write_record(options.directory.command_file, digest=digest)


def digest_of(options: LaunchOptions) -> str:
    """Returns a digest of the script, its own modules, its arguments and their configuration files.

    The arguments may hold a secret.
    """
    return task_of([*options.program, *_modules_beside(str(Path(options.program[0])))], View())


def _modules_beside(script: str) -> list[str]:
    """Returns the files below the script's folder that it imports, directly or not, once for each imported name."""
    files, found, is_file = [script], list[str](), cache(os.path.isfile)
    for file in files:  # It grows.
        with suppress(OSError, SyntaxError, ValueError):
            for node in _imports_in(Path(file).read_bytes()):
                new = [one for one in _imported_by(node, file, script) if is_file(one) and one not in files]
                found += new
                files += dict.fromkeys(new)
    return found


@cache
def _imports_in(source: bytes) -> list[ast.Import | ast.ImportFrom]:
    nodes: list[ast.AST] = [ast.parse(source)]
    for node in nodes:  # Expressions, which are most of a tree, hold no statement.
        nodes += (one for one in ast.iter_child_nodes(node) if not isinstance(one, ast.expr))
    return [one for one in nodes if isinstance(one, ast.Import | ast.ImportFrom)]


def _imported_by(node: ast.Import | ast.ImportFrom, file: str, script: str) -> Iterator[str]:
    package, level = getattr(node, "module", None) or "", getattr(node, "level", 0)
    for alias in node.names:
        path = os.path.join(os.path.dirname(file if level else script), *[".."] * (level - 1))
        for part in filter(None, f"{package}.{alias.name}".split(".")):
            path = os.path.normpath(os.path.join(path, part))
            yield from (f"{path}.py", f"{path}/__init__.py")
