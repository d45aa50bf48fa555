"""`make test-gpu`: builds diloco with its CUDA kernels, checks it on this machine's GPUs, and writes one report.

The checks end within ten minutes. One that fails or runs out of time does not keep the others from running. With
--rehearse, the CPU and the mock device of the tests take the place of the GPUs. All other arguments go to pytest.
It runs before .venv exists, so it needs only the standard library.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BUILD = Path("build/gpu")
KERNELS = BUILD / "kernels"  # The benchmark would skip its part if it found an earlier result here.
PYTHON = ".venv/bin/python"
LAUNCH_TEST = "tests/python/launcher/test_all_gpus.py"
BUILD_LIMIT_S = 3600.0
GRACE_S = 5.0  # An interrupted command gets this long to say where it was.
REPORTED_LINES = 300

FIND_GPU = """\
import torch
if not torch.cuda.is_available(): print(f"torch {torch.__version__} of this environment finds no CUDA device")"""
DESCRIBE = """\
from importlib.metadata import version
from torch.utils.collect_env import get_pretty_env_info
print(get_pretty_env_info(), *(f"{name} {version(name)}" for name in ("transformers", "accelerate")), sep="\\n")"""


@dataclass(frozen=True)
class Part:
    title: str
    commands: Sequence[Sequence[str]]
    limit_s: float  # It also gets the time that the parts before it have left.
    brief: bool = False  # If it passes, the report has only its last lines.


@dataclass(frozen=True)
class Outcome:
    title: str
    verdict: str
    seconds: float
    output: str

    @property
    def passed(self) -> bool:
        return self.verdict == "passed"


def build_part(rehearse: bool) -> Part:
    commands = [["tools/setup.sh", "frameworks"]]
    if rehearse:
        commands.append(["cmake", "-S", ".", "-B", str(BUILD), "-DDILOCO_BUILD_TESTS=ON"])
        commands.append(["cmake", "--build", str(BUILD), "--target", "diloco_mock_device"])
    return Part("Build", commands, BUILD_LIMIT_S, brief=True)


def checks(rehearse: bool, for_pytest: Sequence[str]) -> list[Part]:
    pytest = [PYTHON, "-m", "pytest", "-q", "--tb=short", "--color=no", "--disable-warnings", *for_pytest]
    on_device = ["-m", "device and not gpu" if rehearse else "gpu"]
    kernels = [PYTHON, "-m", "benchmarks.gpu", "kernels", "--out", str(KERNELS), *(["--rehearse"] if rehearse else [])]
    return [
        Part("Machine", [[PYTHON, "-m", "diloco", "--version"], [PYTHON, "-c", DESCRIBE]], 25),
        Part("A launch on all GPUs, with a kill and a stop", [[*pytest, *on_device, "-s", LAUNCH_TEST]], 170),
        Part("Collective mode on NCCL", [[*pytest, "tests/gpu/test_nccl.py"]], 130),
        Part("The kernels against eager torch", [["rm", "-rf", str(KERNELS)], kernels], 90),
        Part("Device tests", [[*pytest, *on_device, f"--ignore={LAUNCH_TEST}", "tests/python"]], 180),
    ]


def end_group(process: subprocess.Popen[bytes]) -> None:
    """Interrupts a command, and then kills whatever is left of it."""
    with suppress(ProcessLookupError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGINT)
        process.wait(GRACE_S)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def run_command(command: Sequence[str], log: Path, deadline: float) -> str:
    """Appends the command and its output to the log, and returns the verdict."""
    with log.open("a") as file:
        print("$", shlex.join(command), file=file, flush=True)
        try:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
            )
        except OSError as error:
            print(error, file=file)
            return "FAILED to start"
    try:
        status = process.wait(deadline - time.monotonic())
    except subprocess.TimeoutExpired:
        return "FAILED to end in time"
    finally:
        end_group(process)
    return f"FAILED with status {status}" if status else "passed"


def run_part(part: Part, log: Path, deadline: float) -> Outcome:
    print(f"{part.title} ({log}) ... ", end="", flush=True)
    log.write_text("")
    began, verdict = time.monotonic(), "passed"
    for command in part.commands:
        if (verdict := run_command(command, log, deadline)) != "passed":
            break
    lines = log.read_text(errors="replace").splitlines()
    if part.brief and verdict == "passed":
        lines = lines[-3:]
    elif len(lines) > REPORTED_LINES:
        half = REPORTED_LINES // 2
        lines = [*lines[:half], f"[{log} has the {len(lines) - 2 * half} lines between]", *lines[-half:]]
    outcome = Outcome(part.title, verdict, time.monotonic() - began, "\n".join(lines))
    print(f"{verdict}, {outcome.seconds:.0f} s", flush=True)
    return outcome


def report_of(heading: str, parts: Sequence[Part], outcomes: Sequence[Outcome]) -> str:
    lines = [f"# {heading}", "", "| Part | Result | Seconds |", "|---|---|---|"]
    lines += [f"| {one.title} | {one.verdict} | {one.seconds:.0f} |" for one in outcomes]
    lines += [f"| {part.title} | not run | |" for part in parts[len(outcomes) :]]
    for one in outcomes:
        lines += ["", f"## {one.title}", "", "````text", one.output, "````"]
    return "\n".join(lines) + "\n"


def run_all(heading: str, build: Part, after_it: Sequence[Part], report: Path) -> bool:
    """Returns whether all parts have passed. The report is written after each, so that Ctrl-C leaves one too."""
    parts = [build, *after_it]
    outcomes: list[Outcome] = []

    def run(part: Part, deadline: float) -> bool:
        outcomes.append(run_part(part, report.with_name(f"part-{len(outcomes)}.log"), deadline))
        report.write_text(report_of(heading, parts, outcomes))
        return outcomes[-1].passed

    report.parent.mkdir(parents=True, exist_ok=True)
    report.write_text(report_of(heading, parts, outcomes))
    if run(build, time.monotonic() + build.limit_s):
        deadline = time.monotonic()
        for part in after_it:
            deadline += part.limit_s
            run(part, deadline)
    return all(outcome.passed for outcome in outcomes)


def why_no_gpu() -> str:
    python = PYTHON if Path(PYTHON).exists() else os.environ.get("PYTHON", "python3")
    if shutil.which(python) is None:
        return f"there is no {python}"
    done = subprocess.run([python, "-c", FIND_GPU], stdout=subprocess.PIPE, text=True, check=False)
    return f"{python} cannot import torch" if done.returncode else done.stdout.strip()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--rehearse", action="store_true", help="run without a GPU; the build still needs nvcc")
    options, for_pytest = parser.parse_known_args()
    os.chdir(ROOT)
    if not options.rehearse and (why := why_no_gpu()):
        print(
            f"make test-gpu: {why}; expected a machine with a GPU and a torch for CUDA "
            "(PYTHON names its interpreter; remove .venv first)"
        )
        return 1
    os.environ["DILOCO_BUILD_DIR"] = str(ROOT / BUILD)
    os.environ["CMAKE_ARGS"] = f"{os.environ.get('CMAKE_ARGS', '')} -DDILOCO_USE_CUDA=ON"
    # With it, a test fails where it would be skipped for want of a GPU. A name with DILOCO_ would count as a setting.
    os.environ["REQUIRE_GPU"] = "0" if options.rehearse else "1"
    os.environ["PYTHONUNBUFFERED"] = "1"
    heading = "A rehearsal of make test-gpu, without a GPU" if options.rehearse else "make test-gpu"
    report = BUILD / "report.md"
    try:
        passed = run_all(heading, build_part(options.rehearse), checks(options.rehearse, for_pytest), report)
    except KeyboardInterrupt:
        print(f"interrupted\n{report} has the parts that have ended.")
        return 128 + signal.SIGINT
    print("All parts have passed." if passed else "Some part has failed.", end=" ")
    print(f"The report is in {report}." if options.rehearse else f"Please attach {report} to an issue.")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
