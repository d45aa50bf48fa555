"""Generated scripts mean the same under diloco as alone, or are refused. ORDINARY_SEEDS=FIRST:END chooses them."""

import json
import os
import random
import shutil
import sys

import pytest
from launch import SUPPORT, run_program
from launched import until
from looping import Site
from ordinary.judge import differences
from ordinary.scripts import script_of

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("warm_starts")]

IN_THE_SOAK = os.environ.get("DILOCO_SOAK") == "1"
SEEDS = range(*map(int, os.environ.get("ORDINARY_SEEDS", "0:40" if IN_THE_SOAK else "0:1").split(":")))
PACES = {"learner-0": 0.03, "learner-1": 0.06, "lyon.learner-0": 0.04}


def site_with(program, folder, source):
    site = Site(program, folder, source)
    shutil.copy(SUPPORT / "ordinary/probe.py", folder)
    return site


def launch(first, lyon, address, plan):
    first.launch(f"--learners 2 --listen {address}", PLAN=plan)
    if not (lyon.folder / "lyon.invite").exists():
        first.invite(lyon)
    lyon.launch("--learners 1 --join lyon.invite", PLAN=plan)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_script_means_the_same_at_two_sites_with_a_kill_and_a_stop(program, tmp_path, record_property, seed):
    script, chance = script_of(seed), random.Random(seed)
    alone = site_with(program, tmp_path / "alone", script.original)
    first, lyon = sites = [site_with(program, tmp_path / name, script.converted) for name in ("first", "lyon")]
    if script.traits["resume"] == "from a checkpoint":
        variables = {"FACTS": str(tmp_path / "earlier"), "PLAN": json.dumps({"dies": {"alone": 70}})}
        run_program(sys.executable, "train.py", cwd=alone.folder, env=variables)
        for file in alone.folder.glob("*.pt"):
            if file.name != "last.pt":
                file.unlink()
            for site in sites if file.exists() else ():
                shutil.copy(file, site.folder)
    total = len(alone.alone().facts("batches"))
    dies_at = chance.randrange(70, 180) + 60 * script.traits.get("first number", 0) * ("epoch" in script.template)
    plan = json.dumps({"pace": PACES, "dies": {chance.choice(list(PACES)): dies_at}})

    launch(first, lyon, "127.0.0.1:0", plan)
    address, stop_at = (first.out / "address").read_text().strip(), chance.uniform(0.2, 0.6) * total
    until(
        lambda: len(first.facts("batches")) >= stop_at or first.launcher.returncode is not None,
        first.launcher.tail,
        200,
    )
    if first.launcher.returncode:
        assert script.overlooked and "[refused-loop]" in first.end(status=1) and not first.facts("batches")
        record_property("refused", script.overlooked)
        return
    first.stop()
    first.end(), lyon.end()
    if not first.facts("ended"):
        (tmp_path / "facts/stopped").touch()
        launch(first, lyon, address, plan)
        first.end(), lyon.end()
    assert not list(differences(script, alone, sites)), (script.traits, script.overlooked)
