"""How long the verbs without torch take, as a share of `import torch`. Status 1 if one takes a quarter or more.

python benchmarks/python/command_start.py

It compares CPU time, the least of several runs, which other work on the machine changes less than wall time.
"""

import argparse
import resource
import subprocess
import sys
import tempfile

from diloco._lab.testing import SyncerProcess

GOAL = 0.25


def cpu_s(runs: int, *arguments: str) -> float:
    def once() -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run([sys.executable, *arguments], cwd=directory, stdout=subprocess.DEVNULL, check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    return min(once() for _ in range(runs))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5, help="how often each command is run")
    runs = parser.parse_args().runs
    if runs < 1:
        parser.error(f"--runs: expected at least 1, got {runs}")
    baseline = cpu_s(runs, "-c", "import torch")
    print(f"import torch: {baseline:.2f} s")
    shares = []
    with SyncerProcess() as syncer:
        for line in ("status {}", "ctl pause --syncer {}", "keygen a", "--version", "--help", "launch --help"):
            taken = cpu_s(runs, "-m", "diloco", *line.format(syncer.endpoint).split())
            shares.append(taken / baseline)
            print(f"diloco {line.format('ADDRESS')}: {taken:.2f} s, {shares[-1]:.2f} of it")
    return int(max(shares) >= GOAL)


if __name__ == "__main__":
    sys.exit(main())
