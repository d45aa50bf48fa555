"""The check that a launch of an example has drawn no warning."""

import re

from diloco._base.light import light

# These say truly that the machine is too busy for such small steps.
OF_THE_MACHINE = {"slow-merge", "slow-sync", "learner-late"}
ROUTINE = {info.name for info in light.codes_table() if info.kind == "routine"}  # The launcher does not print them.
OF_A_DEAD_RANK = {"work-not-delivered", "error-at-exit"}


def warnings_in(lines, excused=frozenset(), of_the_machine=OF_THE_MACHINE):
    ends = tuple(f"[{code}]" for code in of_the_machine | excused)
    found = (line.rstrip() for line in lines if re.search(r"diloco (WARNING|ERROR) |\b[Ww]arning:| error:", line))
    return [line for line in found if not line.endswith(ends)]


def assert_quiet(directory, *outputs):
    """`directory` holds the `--out` of each site, and each of `outputs` is the lines that a launcher has printed."""
    printed = [line for lines in outputs for line in warnings_in(lines)]
    assert not printed, printed
    for file in directory.glob("*/logs/*.log"):
        for incarnation in file.read_text().split("diloco launch starts "):
            # A rank may notice that its peer is dead before the launcher ends it, and then logs that truly.
            true = OF_A_DEAD_RANK if "rank 0 of this learner was killed" in incarnation else set()
            logged = warnings_in(incarnation.splitlines(), ROUTINE | true)
            assert not logged, (file, logged)
