"""The stubs say what the built modules have, and the package is typed."""

from __future__ import annotations

from pathlib import Path

from launch import run_python

import diloco

ROOT = Path(__file__).parents[3]


def test_stub_matches_the_module(tmp_path: Path) -> None:
    config = tmp_path / "mypy.ini"
    config.write_text("[mypy]\nfollow_imports = skip\n")  # Reading the sources of torch would take most of a minute.
    options = ["--allowlist", "tools/stubtest_allowlist.txt", "--mypy-config-file", config]
    done = run_python("-m", "mypy.stubtest", "diloco._C", "diloco._C_light", "diloco._C_lab", *options, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr


def test_typed() -> None:
    assert (Path(diloco.__file__).parent / "py.typed").exists()
