"""Bridge from pip to CMake: configure, build, install the component `python`. How to compile is CMake's matter."""

import atexit
import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path


def environment_with_torch() -> dict[str, str]:
    builds = {"dist_info", "bdist_wheel", "editable_wheel", "build_ext"} & set(sys.argv)
    if not builds or importlib.util.find_spec("torch") is not None:
        return dict(os.environ)
    # pip hides the target environment from an isolated build through these variables. A child without them sees it.
    outside = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONNOUSERSITE")}
    look = "import importlib.util, sys; sys.exit(importlib.util.find_spec('torch') is None)"
    if subprocess.run([sys.executable, "-P", "-c", look], env=outside, check=False).returncode != 0:
        sys.exit(
            f"diloco is compiled against the torch you already have, and {sys.executable} has none: install torch 2.11 "
            "or newer first. With uv: `uv pip install torch setuptools`, then `uv pip install --no-build-isolation .`"
        )
    return outside


ENVIRONMENT = environment_with_torch()  # first, so that a build without torch ends with that sentence, not with CMake's

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).resolve().parent


class CMakeBuild(build_ext):
    def run(self) -> None:
        # Not self.build_temp: an editable install gets a fresh one each time and would compile everything again.
        build = Path(os.environ.get("DILOCO_BUILD_DIR", ROOT / "build" / str(sys.implementation.cache_tag))).resolve()
        prefix = ROOT if self.inplace or self.editable_mode else Path(self.build_lib).resolve()
        configure = ["cmake", "-S", str(ROOT), "-B", str(build), f"-DPython3_EXECUTABLE={sys.executable}"]
        if shutil.which("ninja") and not (build / "CMakeCache.txt").exists():
            configure += ["-G", "Ninja"]
        jobs = os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL", str(len(os.sched_getaffinity(0))))
        self._call([*configure, "-DDILOCO_BUILD_PYTHON=ON", *shlex.split(os.environ.get("CMAKE_ARGS", ""))])
        self._call(["cmake", "--build", str(build), "--target", "diloco_python", "--parallel", jobs])
        self._call(["cmake", "--install", str(build), "--component", "python", "--prefix", str(prefix)])
        atexit.register(print, (build / "summary.txt").read_text(), end="")

    @staticmethod
    def _call(command: list[str]) -> None:
        try:
            subprocess.run(command, env=ENVIRONMENT, check=True)
        except FileNotFoundError:
            sys.exit("diloco needs cmake 3.25 or newer: `apt-get install cmake g++`, or conda with environment.yml.")
        except subprocess.CalledProcessError as error:
            sys.exit(f"diloco was not built: `{shlex.join(command)}` ended with status {error.returncode}.")


setup(ext_modules=[Extension("diloco._C", sources=[])], cmdclass={"build_ext": CMakeBuild})
