"""Bridge from pip to CMake: configure, build, install the component `python`. How to compile is CMake's matter."""

import atexit
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

OLDEST_TORCH = "2.9"
LIBRARIES = "numpy rich typer matplotlib safetensors>=0.8 python-socks>=3.2 typing-extensions"
# This takes milliseconds, and importing torch would take seconds.
FIND_TORCH = """import sys; sys.path[:] = filter(None, sys.path)
import importlib.util, pathlib, runpy
print(runpy.run_path(pathlib.Path(importlib.util.find_spec("torch").origin).with_name("version.py"))["__version__"])"""


def numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")[:2]]


def find_torch() -> tuple[str, dict[str, str]]:
    """Returns the requirement for the torch that diloco is compiled against, and the variables that find it."""
    if not {"dist_info", "bdist_wheel", "editable_wheel", "build_ext"} & set(sys.argv):
        return f"torch>={OLDEST_TORCH}.0a0", dict(os.environ)
    # pip hides the target environment from an isolated build through these variables. A child without them sees it.
    outside = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONNOUSERSITE")}
    for variables in (dict(os.environ), outside):
        found = subprocess.run([sys.executable, "-c", FIND_TORCH], env=variables, capture_output=True, text=True)
        if version := found.stdout.strip():
            break
    if not version or numbers(version) < numbers(OLDEST_TORCH):
        sys.exit(
            f"diloco is compiled against the torch you already have, and {sys.executable} has {version or 'none'}: run "
            f"`pip install 'torch>={OLDEST_TORCH}'` first. With uv: `uv pip install 'torch>={OLDEST_TORCH}' setuptools "
            "cmake ninja`, then `uv pip install --no-build-isolation .`"
        )
    # A version such as 2.11.0a0+a6c236b, which NVIDIA's containers have, satisfies this too.
    return "torch=={}.{}.*".format(*numbers(version)), variables


TORCH, ENVIRONMENT = find_torch()  # first, so that a build without torch ends with that sentence, not with CMake's

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

try:
    from cmake import CMAKE_BIN_DIR  # pip's `cmake` on PATH is a script, which would not find its package.
except ImportError:
    CMAKE_BIN_DIR = ""

ROOT = Path(__file__).resolve().parent
# Not build_temp: an editable install gets a fresh one each time and would compile everything again.
BUILD = Path(os.environ.get("DILOCO_BUILD_DIR", ROOT / "build" / str(sys.implementation.cache_tag))).resolve()


def run_cmake(*arguments: str | Path) -> None:
    command = [os.path.join(CMAKE_BIN_DIR, "cmake"), *map(str, arguments)]
    if status := subprocess.run(command, env=ENVIRONMENT).returncode:
        sys.exit(f"diloco was not built: `{shlex.join(command)}` ended with status {status}.")


def configure() -> None:
    if not ((ninja := shutil.which("ninja")) and (CMAKE_BIN_DIR or shutil.which("cmake"))):
        sys.exit("Without build isolation, diloco needs CMake and ninja: run `pip install cmake ninja`.")
    programs = [f"-DCMAKE_MAKE_PROGRAM={ninja}", f"-DPython3_EXECUTABLE={sys.executable}"]
    given = shlex.split(os.environ.get("CMAKE_ARGS", ""))
    run_cmake("-S", ROOT, "-B", BUILD, "-G", "Ninja", *programs, "-DDILOCO_BUILD_PYTHON=ON", *given)


class CMakeBuild(build_ext):
    def run(self) -> None:
        prefix = ROOT if self.inplace or self.editable_mode else Path(self.build_lib).resolve()
        configure()
        run_cmake("--build", BUILD, "--target", "diloco_python")  # ninja counts the cores by the container's quota.
        run_cmake("--install", BUILD, "--component", "python", "--prefix", prefix)
        atexit.register(print, (BUILD / "summary.txt").read_text(), end="")


if "dist_info" in sys.argv:  # What the machine lacks is then named before pip downloads the requirements.
    configure()
setup(
    install_requires=[TORCH, *LIBRARIES.split()],
    ext_modules=[Extension("diloco._C", sources=[])],
    cmdclass={"build_ext": CMakeBuild},
)
