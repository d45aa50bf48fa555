"""The arrows of docs/dev/architecture.md: between the Python modules, and between the classes of the two cores."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
FILES = {
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): file
    for file in sorted((ROOT / "diloco").rglob("*.py"))
}
TREES = {name: ast.parse(file.read_text()) for name, file in FILES.items()}
# A module imports only from its own layer and later ones. The star stands for the package's other modules.
LAYERS = {
    "diloco": "__main__ cli _launcher sim _lab _tools * _learner _model _checkpoint _base",
    "diloco._learner": "* recovery template data parts",
    "diloco._model": "state optim island values dist *",
}
EXTENSIONS = {"_C", "_C_lab"}


def imports(module):
    """Also those inside functions and under TYPE_CHECKING."""
    for node in ast.walk(TREES[module]):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in FILES)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{module} has a relative import"
            for alias in node.names:
                found = next((name for name in (f"{node.module}.{alias.name}", node.module) if name in FILES), None)
                if found and found != module and alias.name not in EXTENSIONS:
                    yield found


def within(module, packages):
    return any(module == package or module.startswith(f"{package}.") for package in packages)


def test_only_the_integrations_name_deepspeed_and_torchtitan():
    naming = [name for name, file in FILES.items() if re.search("deepspeed|torchtitan", file.read_text(), re.I)]
    assert naming and not [
        name for name in naming if not within(name, ["diloco.integrations", "diloco._model.claimed"])
    ]


def test_there_is_no_import_cycle():
    TopologicalSorter({module: set(imports(module)) for module in FILES}).prepare()  # CycleError names it


@pytest.mark.parametrize("package", LAYERS)
def test_imports_run_one_way(package):
    layers = LAYERS[package].split()

    def layer(module):
        name = module.removeprefix(f"{package}.").partition(".")[0]
        return layers.index(name if name in layers else "*")

    inside = {module for module in FILES if within(module, [package])}
    assert set(map(layer, inside)) == set(range(len(layers)))
    assert not [(a, b) for a in inside for b in imports(a) if b in inside and layer(b) < layer(a)]


def test_the_library_does_not_import_the_laboratory():
    laboratory = ["diloco._lab", "diloco.cli.lab", "diloco.sim"]
    library = [module for module in FILES if not within(module, laboratory)]
    found = [(module, other) for module in library for other in imports(module) if within(other, laboratory)]
    assert found == [("diloco.cli", "diloco.cli.lab")]  # on demand, as test_light_commands.py shows


def test_the_decisions_of_the_launcher_import_nothing_that_touches_the_world():
    of_hosting = [f"diloco._launcher.hosting.{name}" for name in ("placer", "assigned_shard", "spread", "host")]
    core = [module for module in FILES if within(module, ["diloco._launcher.core"])] + of_hosting
    nodes = [node for module in core for node in ast.walk(TREES[module])]
    named = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    named |= {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    shells = [f"diloco._launcher.{folder}" for folder in ("shell", "node", "state", "sites", "clusters", "hosting")]
    world = [
        "os",
        "sys",
        "time",
        "datetime",
        "random",
        "pathlib",
        "shutil",
        "socket",
        "subprocess",
        "threading",
        "asyncio",
        "torch",
    ]
    assert core and not [name for name in named - set(of_hosting) if within(name, [*shells, *world])]


@pytest.mark.parametrize("core", ["syncer", "learner"])
def test_no_two_classes_of_a_core_call_each_other(core):
    """A class can call only what its two files include."""
    arrows = {}
    for file in (ROOT / "csrc" / "diloco" / "core" / core).iterdir():
        included = re.findall(rf'#include "diloco/core/{core}/(\w+)\.h"', file.read_text())
        arrows.setdefault(file.stem, set()).update(set(included) - {file.stem})
    assert "context" in arrows["fragment_table"] or "link_table" in arrows["fragment_table"]
    TopologicalSorter(arrows).prepare()


def test_the_loops_and_the_integrations_reach_a_learner_through_one_interface():
    insides = {"diloco._learner.runtime", "diloco._learner.parts.session"}
    modules = [module for module in FILES if within(module, ["diloco.integrations", "diloco._loop"])]
    found = [one for one in modules if "runtime_of" in FILES[one].read_text() or insides & set(imports(one))]
    assert found == ["diloco._loop.handle"]


def test_the_integrations_import_nothing_below_the_loop():
    below = ["diloco._learner", "diloco._model", "diloco._checkpoint"]
    integrations = [module for module in FILES if within(module, ["diloco.integrations"])]
    assert integrations and not [(a, b) for a in integrations for b in imports(a) if within(b, below)]


def test_learners_read_their_launch_only_through_its_description():
    """What a launcher tells its learners belongs in _base/launch.py, and not in a variable of its own."""
    read = r'(?:variable\(|environ\[|environ\.get\()"((?:DILOCO|LEARNER)_\w+)'
    named = {name for file in FILES.values() for name in re.findall(read, file.read_text())}
    assert named == {"LEARNER_NODES"}  # Only node/nodes.py reads it, before a learner starts.
