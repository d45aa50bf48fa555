"""What the build promises: layers that know only the layers below them, a core without Python and torch, what ships."""

from __future__ import annotations

import ast
import importlib.util
import os
import re
import shlex
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest
import torch
from launch import output_of, run_program
from packaging.specifiers import SpecifierSet

from diloco._base import config

ROOT = Path(__file__).resolve().parents[3]
CSRC = ROOT / "csrc" / "diloco"
SOURCES = (".h", ".cpp", ".cu", ".cuh")
BUILD = Path(os.environ.get("DILOCO_BUILD_DIR", ROOT / "build" / str(sys.implementation.cache_tag)))


def torch_free_layers() -> list[str]:
    listed = re.search(r"set\(DILOCO_TORCH_FREE_LAYERS\s+([\w\s]+)\)", (CSRC / "CMakeLists.txt").read_text())
    assert listed
    return listed.group(1).split()


def depends(layer: str) -> set[str]:
    """The layers `layer` may use: itself and what its diloco_layer() call names, followed to the end."""
    direct = " ".join(re.findall(r"\bDEPENDS\s+([a-z_\s]+)", (CSRC / layer / "CMakeLists.txt").read_text())).split()
    return {layer}.union(*(depends(below) for below in direct))


def includes(layer: str) -> list[tuple[Path, str]]:
    files = sorted(file for file in (CSRC / layer).rglob("*") if file.suffix in SOURCES)
    assert files, f"{layer} has no sources"
    pattern = re.compile(r'^\s*#\s*include\s*[<"]([^>"]+)[>"]', re.MULTILINE)
    return [(file, name) for file in files for name in pattern.findall(file.read_text())]


LAYERS = torch_free_layers()
RULE_CONSTANTS = "diloco/rule/constants.h"  # Every layer may include it.


@pytest.mark.parametrize("layer", LAYERS)
def test_includes_point_down(layer: str) -> None:
    allowed = depends(layer)
    assert allowed <= set(LAYERS[: LAYERS.index(layer) + 1]), "DEPENDS names a layer further right in the list"
    wrong = [
        f"{file.relative_to(ROOT)} includes {name}"
        for file, name in includes(layer)
        if name.startswith("diloco/") and name.split("/")[1] not in allowed and name != RULE_CONSTANTS
    ]
    assert not wrong


def test_the_rules_constants_depend_on_no_layer() -> None:
    assert '#include "' not in (CSRC.parent / RULE_CONSTANTS).read_text()


@pytest.mark.parametrize("layer", LAYERS)
def test_no_torch_and_no_python_included(layer: str) -> None:
    foreign = re.compile(r"^(torch|ATen|c10|caffe2|pybind11)/|^Python\.h$")
    assert not [f"{file.relative_to(ROOT)}: {name}" for file, name in includes(layer) if foreign.match(name)]


def test_heavy_libraries_stay_out_of_headers_that_other_layers_see() -> None:
    # fmt above all: torch brings another version, and one inline function compiled against both is two functions.
    included = {layer: includes(layer) for layer in [*LAYERS, "torch", "../bindings"]}
    seen = {
        name
        for layer, pairs in included.items()
        for _, name in pairs
        if name.startswith("diloco/") and f"/{layer}/" not in name
    }
    while True:
        below = {
            name for pairs in included.values() for file, name in pairs if str(file.relative_to(ROOT / "csrc")) in seen
        }
        if below <= seen:
            break
        seen |= below
    heavy = re.compile(r"^(fmt|nlohmann|CLI)/|^zmq")
    assert "diloco/base/types.h" in seen
    assert not sorted(name for name in seen if heavy.match(name))


@pytest.mark.parametrize("layer", ["fragment", "codec", "outer", "wire", "merge", "quorum", "rule", "core"])
def test_pure_layers_have_no_clock_thread_socket_file(layer: str) -> None:
    impure = re.compile(
        r"^(thread|mutex|condition_variable|future|chrono|random|fstream|filesystem|zmq.*|sys/.*|unistd\.h)$"
    )
    assert not [(file.name, name) for file, name in includes(layer) if impure.match(name)]


@pytest.mark.parametrize("folder", ["torch", "../bindings"])
def test_no_fmt_beside_torch(folder: str) -> None:
    # torch carries an fmt of its own; a file that sees both would not link.
    assert not [(file.name, name) for file, name in includes(folder) if name.startswith("fmt/")]


@pytest.mark.parametrize("layer", LAYERS)
def test_archive_has_no_torch_and_no_python_symbols(layer: str) -> None:
    archive = BUILD / "csrc" / "diloco" / layer / f"libdiloco_{layer}.a"
    assert archive.exists(), f"{archive} is not there; run `make test`"
    listing = output_of("nm", "-u", "-C", str(archive))
    undefined = re.findall(r"^\s+U (.+)$", listing, re.MULTILINE)
    assert undefined, "nm lists nothing at all"
    foreign = [symbol for symbol in undefined if re.match(r"_?Py[A-Z_]|.*\b(at|c10|torch|caffe2|pybind11)::", symbol)]
    assert len(foreign) == 0, foreign[:10]


def test_virtual_cluster_links_the_production_classes() -> None:
    """The simulator calls the cores of libdiloco_core.a and defines nothing of theirs itself."""

    def symbols(layer: str, *kinds: str) -> set[str]:
        archive = BUILD / "csrc" / "diloco" / layer / f"libdiloco_{layer}.a"
        listing = output_of("nm", "-C", str(archive))
        found = re.findall(rf"^[0-9a-f ]{{16}} ([{''.join(kinds)}]) (diloco::(?!sim::).+)$", listing, re.MULTILINE)
        return {name for _, name in found}

    linked = symbols("sim", "U") & symbols("core", "T")
    for core in ("SyncerCore", "LearnerCore"):
        assert any(name.startswith(f"diloco::{core}::handle(") for name in linked), sorted(linked)
        assert any(name.startswith(f"diloco::{core}::next_deadline(") for name in linked), sorted(linked)
    assert not symbols("sim", "T")


@pytest.mark.parametrize("pattern", ["_C.*.so", "_C_light.*.so", "_C_lab.*.so", "bin/diloco-syncer"])
def test_only_the_laboratorys_extension_contains_the_simulators(pattern: str) -> None:
    listing = output_of("nm", "-C", str(next((ROOT / "diloco").glob(pattern))))
    assert "diloco::SyncerCore::" in listing
    found = set(re.findall(r"diloco::(sim|lab|bench::curve_workloads)\b", listing))
    assert found == ({"sim", "lab", "bench::curve_workloads"} if "lab" in pattern else set())


def test_native_program_needs_no_python_and_no_torch() -> None:
    program = ROOT / "diloco" / "bin" / "diloco-syncer"
    listing = output_of("ldd", str(program))
    listing = re.sub(r"\(0x[0-9a-f]+\)", "", listing)  # an address may spell "c10"
    assert "libzmq" in listing
    assert not re.findall(r"\S*(?:python|torch|c10)\S*|.*not found.*", listing)
    version = output_of("env", "-i", program, "--version", timeout_s=20)
    assert (ROOT / "version.txt").read_text().strip() in version


def test_headers_are_compiled_against_the_abi_of_the_torch_in_use() -> None:
    assert torch.compiled_with_cxx11_abi()


def test_no_setting_is_dead() -> None:
    """Each is read by a layer above the table that defines it. The simulator, which checks settings, does not count."""
    files = [file for file in CSRC.rglob("*") if file.suffix in (".h", ".cpp") and "settings" not in file.stem]
    text = "\n".join(file.read_text() for file in files if "sim" not in file.relative_to(CSRC).parts)
    reads = {
        "max_carry_steps": "carry_limit_steps",
        "max_staleness": "staleness_limit",
        "credit_window_bytes": "transfer_window_bytes",
    }  # through functions of Settings
    names = config.setting_names()
    names = [name for name in names if name != "preset"]  # gives the others their values
    dead = [name for name in names if not re.search(rf"\.{reads.get(name, name)}\b(?!\s*=[^=])", text)]
    assert len(names) > 20
    assert not dead


def test_types_are_shipped() -> None:
    spec = importlib.util.find_spec("diloco")
    assert spec and spec.origin
    package = Path(spec.origin).parent
    assert (package / "py.typed").exists()
    assert (package / "_C.pyi").exists()


def test_build_without_torch_stops_with_one_sentence(tmp_path: Path) -> None:
    # As under build isolation in an environment without torch: only setuptools can be imported.
    venv.create(tmp_path / "empty")
    for name in ("setuptools", "_distutils_hack"):
        spec = importlib.util.find_spec(name)
        assert spec and spec.origin
        (tmp_path / name).symlink_to(Path(spec.origin).parent)
    bare = ["env", "-i", f"PYTHONPATH={tmp_path}", f"PATH={os.environ['PATH']}"]
    result = run_program(
        *bare, tmp_path / "empty/bin/python", "setup.py", "dist_info", "--output-dir", tmp_path, cwd=ROOT, timeout_s=60
    )
    assert result.returncode == 1
    assert result.stdout == ""
    lines = result.stderr.splitlines()
    assert len(lines) == 1
    assert "has none: run `pip install 'torch>=2.9'`" in lines[0] and "--no-build-isolation" in lines[0]


def metadata_with_torch(version: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Runs the first step of pip with a torch of that version, and with a CMake that accepts everything."""
    (folder / "torch").mkdir()
    (folder / "torch/__init__.py").touch()
    (folder / "torch/version.py").write_text(f"__version__ = {version!r}")
    (folder / "cmake.py").write_text(f"CMAKE_BIN_DIR = {str(folder)!r}")
    (folder / "cmake").symlink_to(shutil.which("true") or "")
    words = ["env", f"PYTHONPATH={folder}", sys.executable, "setup.py", "dist_info", "--output-dir", folder]
    return run_program(*words, cwd=ROOT, timeout_s=60)


def test_an_old_torch_is_refused_before_pip_fetches_another(tmp_path: Path) -> None:
    done = metadata_with_torch("2.8.0+cu128", tmp_path)
    assert done.returncode == 1 and "has 2.8.0+cu128: run `pip install 'torch>=2.9'`" in done.stderr


@pytest.mark.parametrize("version", ["2.9.1+cu128", "2.11.0a0+a6c236b9fd.nv26.03"])
def test_the_metadata_admit_only_the_minor_version_of_the_builds_torch(version: str, tmp_path: Path) -> None:
    assert metadata_with_torch(version, tmp_path).returncode == 0
    (wanted,) = re.findall(r"Requires-Dist: torch\b(\S+)", next(tmp_path.glob("*.dist-info/METADATA")).read_text())
    admitted = SpecifierSet(wanted).filter(["2.8.0", version, "2.10.0", "2.12.0"], prereleases=True)
    assert list(admitted) == [version]


@pytest.mark.parametrize(("old", "said"), [(False, "found no C++ compiler"), (True, "/c++ is g++ 10.")])
def test_a_missing_or_old_compiler_is_named_with_the_remedy(old: bool, said: str, tmp_path: Path) -> None:
    command = [shutil.which("cmake"), "-S", ROOT, "-B", tmp_path / "build", "-DDILOCO_BUILD_PYTHON=OFF", "-GNinja"]
    command += [f"-DCMAKE_MAKE_PROGRAM={shutil.which('ninja')}", "-DCMAKE_FIND_USE_CMAKE_SYSTEM_PATH=OFF"]
    if old:
        (tmp_path / "c++").write_text(f'#!/bin/sh\nPATH={os.environ["PATH"]} exec g++ -U__GNUC__ -D__GNUC__=10 "$@"\n')
        (tmp_path / "c++").chmod(0o755)
    done = run_program("env", "-i", f"PATH={tmp_path}", *command, timeout_s=60)
    assert done.stderr.count("CMake Error") == 1 and "apt-get install g++\n" in done.stderr
    assert said in " ".join(done.stderr.split())
    again = run_program("env", "CXX=g++", *command[:-1], "-DCMAKE_FIND_USE_CMAKE_SYSTEM_PATH=ON", timeout_s=60)
    assert again.returncode == 0, again.stderr


@pytest.mark.skipif(shutil.which("nvcc", path="/usr/bin:/bin") is not None, reason="nvcc is where the compiler is")
def test_cuda_without_nvcc_stops_with_one_sentence(tmp_path: Path) -> None:
    command = ["cmake", "-S", ROOT, "-B", tmp_path, "-DDILOCO_BUILD_PYTHON=OFF", "-DDILOCO_USE_CUDA=ON"]
    command.append("-DCMAKE_IGNORE_PATH=/usr/local/cuda/bin")
    done = run_program("env", "-i", "PATH=/usr/bin:/bin", f"HOME={tmp_path}", *command, timeout_s=60)
    assert done.returncode != 0
    said = " ".join(done.stderr.split())
    assert said.count("CMake Error") == 1
    assert (
        "DILOCO_USE_CUDA=ON needs nvcc of CUDA 12.8 or newer, and none is on PATH, in CUDACXX or in CUDA_HOME" in said
    )


def fake_nvcc(toolkit: Path, release: str, error: str = "") -> str:
    """It notes its last arguments in the file `arguments` of the toolkit. With an `error` it compiles nothing."""
    nvcc = toolkit / "bin" / "nvcc"
    nvcc.parent.mkdir(parents=True)
    version = f'[ "$1" != --version ] || exec echo Cuda compilation tools, release {release}, V{release}.88'
    failure = f"echo {shlex.quote(error)} >&2; exit 2" if error else ""
    nvcc.write_text(f'#!/bin/sh\n{version}\necho "$@" >{toolkit}/arguments\n{failure}\n')
    nvcc.chmod(0o755)
    return str(nvcc)


def cuda_choice(root: Path, torch_cuda: str, use: str = "AUTO", /, **env: str) -> str:
    """What CMake says on a machine whose programs and Python packages are all in `root`."""
    script = root / "choose.cmake"
    script.write_text(
        f"cmake_minimum_required(VERSION 3.25)\nset(TORCH_ROOT {root}/torch)\nset(CMAKE_FIND_ROOT_PATH {root})\n"
        f"set(CMAKE_FIND_ROOT_PATH_MODE_PROGRAM ONLY)\ninclude({ROOT}/cmake/DilocoCudaChoice.cmake)\n"
        'message("kernels: ${DILOCO_USE_CUDA} ${CMAKE_CUDA_ARCHITECTURES} ${CMAKE_CUDA_COMPILER}")'
    )
    command = ["cmake", f"-DDILOCO_USE_CUDA={use}", f"-DTORCH_CUDA_VERSION={torch_cuda}", "-P", script]
    variables = map("=".join, ({"PATH": os.environ["PATH"]} | env).items())
    done = run_program("env", "-i", *variables, *command, cwd=root, timeout_s=60)
    return " ".join(done.stderr.split())


@pytest.mark.parametrize(
    ("torch_cuda", "nvcc", "architectures", "said"),
    [
        ("NO", "13.0", "", "kernels: OFF"),
        ("13.0", "13.1", "", "kernels: ON 80;90;100"),
        ("12.8", "12.9", "8.6 9.0a;12.0+PTX", "kernels: ON 86-real;90a-real;120"),
        ("12.8", "13.0", "", "same major version as torch's CUDA 12.8, and .* is of release 13.0.*kernels: OFF"),
        ("12.6", "12.6", "", "nvcc 12.8 or newer.*kernels: OFF"),
        ("13.0", "13.0", "Hopper", "expected compute capabilities like .* got 'Hopper'"),
    ],
)
def test_the_kernels_are_built_for_a_cuda_torch_with_a_matching_nvcc(torch_cuda, nvcc, architectures, said, tmp_path):
    env = {"CUDACXX": fake_nvcc(tmp_path, nvcc), "TORCH_CUDA_ARCH_LIST": architectures}
    assert re.search(said, cuda_choice(tmp_path, torch_cuda, **env))


def test_an_nvcc_that_does_not_fit_gives_way_to_that_of_pip_or_of_the_usual_folder(tmp_path: Path) -> None:
    old = fake_nvcc(tmp_path / "old", "12.9")
    assert re.search(r"12\.9\. Run `pip install .*kernels: OFF", cuda_choice(tmp_path, "13.0", CUDA_HOME="/old"))
    for folder in ("usr/local/cuda", "nvidia/cu13"):
        nvcc = fake_nvcc(tmp_path / folder, "13.0")
        assert cuda_choice(tmp_path, "13.0", CUDA_HOME="/old") == f"kernels: ON 80;90;100 {nvcc}"
    assert cuda_choice(tmp_path, "12.8", CUDA_HOME="/old") == f"kernels: ON 80;90;100 {old}"


# nvcc 13.0 says this with the headers of glibc 2.43.
NEW_GLIBC = """/usr/include/x86_64-linux-gnu/bits/mathcalls.h(206): error: exception specification is incompatible \
with that of previous function "rsqrt" (declared at line 629 of crt/math_functions.h)
   extern double rsqrt (double __x) noexcept (true); extern double __rsqrt (double __x) noexcept (true);
"""


def test_an_nvcc_that_cannot_compile_gives_way_to_the_next(tmp_path: Path) -> None:
    for folder in ("home", "nvidia/cu13", "first"):
        fake_nvcc(tmp_path / folder, "13.0", NEW_GLIBC)
    nvcc = fake_nvcc(tmp_path / "second", "13.2")
    said = cuda_choice(tmp_path, "13.0", CUDA_HOME="/home", PATH=f"/first/bin:/second/bin:{os.environ['PATH']}")
    assert said == f"kernels: ON 80;90;100 {nvcc}"
    assert len(list(tmp_path.glob("nvcc_trial/*.log"))) == 3


@pytest.mark.parametrize(
    ("cuda", "error", "said"),
    [
        ("13.0", NEW_GLIBC, r"'exception specification .* Run `pip install 'nvidia-cuda-nvcc==13\.2\.\*'"),
        ("12.8", NEW_GLIBC.replace("rsqrt", "cospi"), "needs nvcc 13.2. Install a torch for CUDA 13"),
        ("13.0", "host_config.h:1: error: #error -- unsupported GNU version!", "Set CUDAHOSTCXX"),
        ("13.0", "nvcc fatal   : Unsupported gpu architecture 'compute_70'", "compute_70.*Set TORCH_CUDA_ARCH_LIST"),
        (
            "13.0",
            "ld: cannot find -lcudadevrt: No such file\ncollect2: error: ld",
            "'cannot find -lcudadevrt'.*Run `pip",
        ),
        ("13.0", "sh: 1: cicc: not found", "'sh: 1: cicc: not found'.*Run `pip install 'cuda-toolkit"),
    ],
)
def test_without_an_nvcc_that_compiles_the_build_says_what_to_install(
    cuda: str, error: str, said: str, tmp_path: Path
) -> None:
    fake_nvcc(tmp_path / "home", cuda, error)
    fake_nvcc(tmp_path / "usr/local/cuda", "11.8")
    automatic, demanded = (cuda_choice(tmp_path, cuda, use, CUDA_HOME="/home") for use in ("AUTO", "ON"))
    assert re.search(f"without CUDA kernels.*{said}.*kernels: OFF", automatic) and "CMake Error" not in automatic
    assert re.search(f"{said}.*-DDILOCO_USE_CUDA=OFF", demanded) and demanded.count("CMake Error") == 1
    assert [log.read_text() for log in tmp_path.glob("nvcc_trial/*.log")] == [error + "\n"]


def test_nvcc_is_tried_with_the_options_of_the_build(tmp_path: Path) -> None:
    env = {"CUDAHOSTCXX": "g++-13", "CUDAFLAGS": "-allow-unsupported-compiler", "TORCH_CUDA_ARCH_LIST": "9.0a"}
    cuda_choice(tmp_path, "13.0", CUDACXX=fake_nvcc(tmp_path, "13.0"), **env)
    wanted = "-allow-unsupported-compiler -ccbin g++-13 -gencode=arch=compute_90a,code=sm_90a "
    assert (tmp_path / "arguments").read_text().startswith(wanted)


def test_missing_libraries_are_named_with_the_apt_and_the_conda_line(tmp_path: Path) -> None:
    hidden = ["-DCMAKE_DISABLE_FIND_PACKAGE_fmt=ON", "-DZMQ_LIBRARY=OFF"]
    command = ["cmake", "-S", ROOT, "-B", tmp_path, "-DDILOCO_BUILD_PYTHON=OFF", *hidden]
    done = run_program(*command, timeout_s=60)
    assert done.returncode != 0 and done.stderr.count("CMake Error") == 1
    assert "not found: fmt, ZeroMQ." in " ".join(done.stderr.split())
    assert "apt-get install libfmt-dev libzmq3-dev\n" in done.stderr
    assert "--enablerepo=crb fmt-devel zeromq-devel\n" in done.stderr
    assert "conda install -c conda-forge fmt zeromq\n" in done.stderr


def test_version_is_written_once() -> None:
    from importlib.metadata import distributions
    from site import getsitepackages

    text = (ROOT / "version.txt").read_text().strip()
    # `pip install .` leaves metadata in the repository, which may be of an earlier release.
    assert {one.version for one in distributions(name="diloco", path=getsitepackages())} == {text}
    for file in ("pyproject.toml", "setup.py", "CMakeLists.txt"):
        assert text not in (ROOT / file).read_text()


def test_nothing_in_the_package_runs_what_it_reads() -> None:
    """F133: no pickle in any dress, neither from the network nor from a checkpoint."""
    modules = {"pickle", "cPickle", "dill", "cloudpickle", "marshal", "shelve", "yaml", "joblib"}
    methods = {"recv_pyobj", "all_gather_object", "broadcast_object_list", "scatter_object_list"}
    for path in sorted((ROOT / "diloco").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            where = f"{path.relative_to(ROOT)}:{getattr(node, 'lineno', 0)}"
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = {alias.name.split(".")[0] for alias in node.names} | {str(getattr(node, "module", ""))}
                builds_only_plain_values = ast.unparse(node) == "from yaml import safe_load" or (
                    path.match("_titan/position.py")  # test_integration_torchtitan.py shows that it finds no class.
                    and ast.unparse(node) == "from pickle import Unpickler, UnpicklingError, dumps"
                )
                assert builds_only_plain_values or not names & modules, where
            if not isinstance(node, ast.Call):
                continue
            name = ast.unparse(node.func)
            # One runs the program of its own command line, and the other the loop bounds of the running script.
            stands_in_for_python = path.name == "fork_parent.py" or path.match("_unchanged/loop/source.py")
            assert (name not in ("eval", "exec") or stands_in_for_python) and name.rsplit(".", 1)[-1] not in methods, (
                where
            )
            if name == "torch.load":
                assert "weights_only=True" in ast.unparse(node), where
