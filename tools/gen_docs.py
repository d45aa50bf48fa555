"""Writes the generated pages of the manual: Python API, settings, commands, cluster file and codes from the code.

python tools/gen_docs.py           writes the pages
python tools/gen_docs.py --check   writes nothing; exit status 1, naming the file, if one is not what the code says
"""

import ast
import difflib
import math
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import typer.main

from diloco._base.light import light
from diloco._lab.simulate.config import FIELDS
from diloco._model.native import _C
from diloco._model.parameters import Spec
from diloco._tools.forecast.prediction import Prediction
from diloco._tools.forecast.workload import MergeCost, Site, Workload
from diloco.cli import app

ROOT = Path(__file__).resolve().parent.parent
MARK = "<!-- Written by tools/gen_docs.py. Change its source, not this page. -->"
CODES_MARK = "<!-- tools/gen_docs.py writes the rest of this page from csrc/diloco/base/codes.cpp. -->"
HEADING_OF_SETTINGS = "Settings of the run"

SETTINGS_INTRO = """\
Settings belong to the syncer, which sends them to every learner. A learner that is given a different value is refused.
The exceptions are `staging_bytes`, `staging_threads` and `device_buffer_bytes`, which each learner sets for itself.
`diloco launch` passes these three to the learners of its own site. A site that joins takes them from its environment.

| Source | Form |
|---|---|
| Command line | `diloco-syncer --sync-every 24`, or `diloco launch --setting sync_every=24` |
| Python | `diloco.Syncer(sync_every=24)` |
| Environment | `DILOCO_SYNC_EVERY=24` |
| File | `sync_every = 24` in the TOML file of `--config`, without sections |

An argument overrides the environment, which overrides the file. An unknown name or `DILOCO_*` variable is an error.
`diloco ctl set` can change the settings marked *live* during a run. [Rounds](rounds.md) explains
how the settings work together.

Whole numbers may be written as `1000`, `1_000` or `1e3`. Sizes may also end in `kB`, `MB`, `GB` or `TB`, which count in
thousands, or in `KiB`, `MiB`, `GiB` or `TiB`. `Mb` and `32.000` are ambiguous and refused. Choices ignore
letter case. In the file, text needs quotes, as in `preset = "finetune"`.
An empty variable counts as unset. [Files have limits](files.md#limits-on-input).
"""

PRESETS_INTRO = """\
## Presets

A preset supplies the values in its column for every setting that you do not set yourself, and an empty cell means
the value of `none`. A new run has `auto`, [for fine-tuning and from scratch](../guides/training.md#the-preset), and a
stored run keeps its own preset. `finetune` is a plain average, and the others reproduce papers.
"""

CLI_INTRO = """\
The package installs two commands: `diloco`, and the native `diloco-syncer`.
[Timeouts and exit codes](timeouts.md#exit-codes) lists their exit statuses.
"""

CLUSTER_INTRO = """\
`diloco simulate run --config FILE.toml` reads this description of a cluster.
[Size a run](../guides/sizing.md#simulate-a-cluster) shows how to use it.

```toml
[fleet]
chips = 4096

[model]
parameters = 7e9
tokens_per_step = 4e6

[network]
gbit_per_s = 10
```
"""

CODES_INTRO = """\
Match these codes in your own programs, because the wording may change. The `ValueError` of a refused learner has its
code in the attribute `code`, and so does the `ConnectionError` of `diloco.status()` and `diloco.ctl()`.
"""

CODE_KINDS = {
    "quality": ("The model's quality", "These may concern the model. `diloco launch` repeats them at its end."),
    "other": ("Speed, connections and files", "`diloco launch` shows these warnings when they occur."),
    "routine": ("Routine under a launcher", "`diloco launch` causes these, or reports them in its own words."),
}

PYTHON_INTRO = """\
This page has the signature, the summary and the arguments of each public name. In Python, `help()` shows the types and
the full text. [Train in a loop of your own](../guides/training.md) introduces the main calls.
"""

PYTHON_API = {
    "Training": ["DiLoCoOptimizer", "Learner", "StepResult", "Recovery", "Drained", "ProgressLR", "leave_on_sigterm"],
    "Data": ["data.share", "data.ShareLoader", "data.ByFile", "shard_seed"],
    "Frameworks": [
        "integrations.transformers.join",
        "integrations.transformers.DiLoCoCallback",
        "integrations.deepspeed.join",
        "integrations.lightning.DiLoCoCallback",
        "integrations.lightning.count_tokens",
    ],
    "Collective mode": ["CollectiveDiLoCoOptimizer", "CollectiveLearner"],
    "The syncer": ["Syncer", "status", "ctl", "snapshot", "explain", "Explanation"],
    "Logs and metrics": [
        "logs.log_to_stderr",
        "console.Console",
        "metrics.flatten",
        "metrics.to_tensorboard",
        "metrics.to_wandb",
    ],
    "Simulation": ["sim.VirtualCluster", "sim.LearnerSpec"],
}
UNLISTED_METHODS = re.compile(r"_.*|on_.*|moved|state_before_last_batch")  # Only frameworks call these.
Definition = ast.ClassDef | ast.FunctionDef


def code(text: str) -> str:
    return f"`{text.replace('|', chr(92) + '|')}`"


def allowed(info: light.SettingInfo) -> str:
    if info.choices:
        return ", ".join(code(choice) for choice in info.choices)
    words = [word for word in (info.type if info.type == "text" else "", info.range) if word]
    return " ".join(words) + (f" ({info.unit})" if info.unit else "")


def settings_page() -> str:
    lines = [
        MARK,
        "",
        "# Settings",
        "",
        SETTINGS_INTRO,
        "| Setting | Default | Allowed | Meaning |",
        "|---|---|---|---|",
    ]
    (of_default,) = (
        dict(one.values) | {"preset": one.name} for one in light.presets() if one.name == light.DEFAULT_PRESET
    )
    for info in light.settings_table():
        value = of_default.get(info.name, info.default_value)
        default = code(value) if value else "none"
        name = f"`{info.name}`" + (" (live)" if info.live else "")
        lines.append(f"| {name} | {default} | {allowed(info)} | {info.help.replace('|', chr(92) + '|')} |")
    return "\n".join([*lines, *presets_section()]) + "\n"


def presets_section() -> list[str]:
    presets = light.presets()
    columns = {preset.name: dict(preset.values) for preset in presets}
    named = {name for values in columns.values() for name in values}
    columns["none"] = {info.name: info.default_value for info in light.settings_table() if info.name in named}
    lines = ["", PRESETS_INTRO, "| Setting | " + " | ".join(f"`{name}`" for name in columns) + " |"]
    lines.append("|---" * (len(columns) + 1) + "|")
    for info in light.settings_table():
        cells = [code(values[info.name]) if info.name in values else "" for values in columns.values()]
        if any(cells):
            lines.append(f"| `{info.name}` | " + " | ".join(cells) + " |")
    lines += ["", "The values have these sources:", ""]
    lines += [f"* `{preset.name}`, {preset.source}. {preset.reason}" for preset in presets]
    return lines


def verb_rows(command: Any) -> list[str]:
    """One table row per option of a verb."""
    rows = ["| Option | Default | Meaning |", "|---|---|---|"]
    for parameter in command.params:
        flag = bool(getattr(parameter, "is_flag", False))
        argument = parameter.param_type_name == "argument"
        value = parameter.metavar or parameter.name.upper()
        name = value if argument else parameter.opts[0] + ("" if flag else f" {value}")
        default = "off" if flag else "none" if parameter.default in (None, "") else code(str(parameter.default))
        rows.append(f"| {code(name)} | {default} | {parameter.help} |")
    return rows


def program_help(command: list[str]) -> str:
    """What a program prints for --help, in an environment without settings."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("DILOCO_")}
    env |= {"COLUMNS": "100", "NO_COLOR": "1", "PYTHONPATH": str(ROOT)}
    done = subprocess.run([*command, "--help"], env=env, capture_output=True, text=True, check=True, timeout=120)
    return done.stdout


def fenced(text: str) -> list[str]:
    return ["```", *(line.rstrip() for line in text.strip().splitlines()), "```"]


def verbs(group: Any) -> Iterator[tuple[str, Any]]:
    """Every command with its words; groups are only their commands."""
    for name in group.list_commands(None):
        command = group.get_command(None, name)
        if hasattr(command, "commands"):
            yield from ((f"{name} {inner}", found) for inner, found in verbs(command))
        else:
            yield name, command


def cli_page() -> str:
    lines = [MARK, "", "# Command line", "", CLI_INTRO]
    for name, command in verbs(typer.main.get_command(app)):
        lines += [f"## diloco {name}", "", command.help, ""]
        if name == "syncer":
            own, _, _ = program_help([sys.executable, "-m", "diloco", "syncer"]).partition(HEADING_OF_SETTINGS)
            lines += ["This is the same program as `diloco-syncer`.", "", *fenced(own), ""]
            lines += ["Every [setting](settings.md) is an option too."]
        elif name == "audit":
            lines += fenced(program_help([sys.executable, str(ROOT / "diloco" / "audit.py")]))
        else:
            lines += verb_rows(command)
        lines.append("")
    return "\n".join(lines)


def fields_table() -> str:
    lines = ["| Section | Name | Default | Allowed | Meaning |", "|---|---|---|---|---|"]
    for section, fields in FIELDS.items():
        for name, field in fields.items():
            default = "must be given" if field.default is None else f"{field.default}" + (f" {field.unit}".rstrip())
            lines.append(f"| `[{section}]` | `{name}` | {default} | {field.range()} | {field.help} |")
    return "\n".join(lines)


def cluster_page() -> str:
    return "\n".join([MARK, "", "# Cluster file", "", CLUSTER_INTRO, fields_table(), ""])


def troubleshooting_page() -> str:
    """Only what follows the mark is generated."""
    written = (ROOT / "docs/reference/troubleshooting.md").read_text().partition(CODES_MARK)[0]
    lines = [written.rstrip(), "", CODES_MARK, "", "## Codes", "", CODES_INTRO]
    for kind, (heading, intro) in CODE_KINDS.items():
        codes = [info for info in light.codes_table() if info.kind == kind]
        rows = sorted(f"| `{info.name}` | {info.meaning} | {info.remedy} |" for info in codes)
        lines += [f"### {heading}", "", intro, "", "| Code | Meaning | What to do |", "|---|---|---|", *rows, ""]
    return "\n".join(lines)


def find(name: str) -> tuple[str, Definition]:
    """A name's module and definition. It is read from the source, because the frameworks may not be installed."""
    module, _, member = name.rpartition(".")
    path = ROOT.joinpath(*module.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    text = source.read_text() + ((path / "_training.py").read_text() if module == "diloco" else "")
    for node in ast.walk(ast.parse(text)):
        imports = isinstance(node, ast.ImportFrom) and (node.module or "").startswith("diloco.")
        if imports and member in (alias.name for alias in node.names):
            return find(f"{node.module}.{member}")
        if isinstance(node, Definition) and node.name == member and ast.get_docstring(node):
            return module, node
    raise LookupError(f"{source} has no {member} with a docstring. Add one, or correct PYTHON_API.")


def methods_of(module: str, node: Definition) -> list[ast.FunctionDef]:
    """Those of a class, after those of its bases that have no entry of their own."""
    if not isinstance(node, ast.ClassDef):
        return []
    listed = {name.rpartition(".")[2] for names in PYTHON_API.values() for name in names}
    inherited = []
    for base in (one.id for one in node.bases if isinstance(one, ast.Name) and one.id not in listed):
        with suppress(LookupError):  # It is another library's.
            inherited += methods_of(*find(f"{module}.{base}"))
    own = [one for one in node.body if isinstance(one, ast.FunctionDef)]
    return [one for one in inherited if one.name not in {method.name for method in own}] + own


def parameters(function: ast.FunctionDef) -> str:
    """In brackets, with their defaults and without their types. A property has none."""
    if "property" in map(ast.unparse, function.decorator_list):
        return ""
    for one in ast.walk(function.args):
        if isinstance(one, ast.arg):
            one.annotation = None
    return "(" + re.sub(r"^(self|cls)\b(, /)?(, )?", "", ast.unparse(function.args)) + ")"


def signature(module: str, node: Definition) -> str:
    if isinstance(node, ast.FunctionDef):
        return parameters(node)
    if constructors := [one for one in methods_of(module, node) if one.name == "__init__"]:
        return parameters(constructors[0])
    fields = [one for one in node.body if isinstance(one, ast.AnnAssign)]
    named = [ast.unparse(one.target) + (f"={ast.unparse(one.value)}" if one.value else "") for one in fields]
    return f"({', '.join(named)})" if named else ""


def prose(text: str) -> str:
    """One line of Markdown, in which the pages that a docstring names are links."""
    return re.sub(r"\bdocs/(\w+/([\w-]+\.md))", r"[\2](../\1)", " ".join(text.split()))


def summary(node: Definition) -> str:
    return prose((ast.get_docstring(node) or "").partition("\n\n")[0])


def arguments_of(node: Definition) -> list[str]:
    """A list item for each argument or attribute that the docstring describes."""
    sections = re.findall(r"(?m)^(?:Args|Keyword Args|Attributes):\n((?:    .*\n?)+)", ast.get_docstring(node) or "")
    entries = (entry.partition(":") for section in sections for entry in re.split(r"(?m)^    (?=\S)", section)[1:])
    return [f"- `{name}`: {prose(text)}" for name, _, text in entries]


def entry(name: str) -> list[str]:
    module, node = find(name)
    call = re.findall(r"\S.{0,99}(?:$|,(?= ))", name + signature(module, node))
    blocks = [
        f"### {name}",
        "```python\n" + "\n    ".join(call) + "\n```",
        summary(node),
        "\n".join(arguments_of(node)),
    ]
    members = []
    for method in methods_of(module, node):
        if ast.get_docstring(method) and not UNLISTED_METHODS.fullmatch(method.name):
            members.append(f"- **`{method.name}{parameters(method)}`**: {summary(method)}")
            members += [f"    {line}" for line in arguments_of(method)]
    if members:
        blocks += ["It has these methods and properties:", "\n".join(members)]
    return [block for block in blocks if block]


def python_page() -> str:
    blocks = [MARK, "# Python API", PYTHON_INTRO.strip()]
    for section, members in PYTHON_API.items():
        blocks += [f"## {section}", *(block for member in members for block in entry(f"diloco.{member}"))]
    return "\n\n".join(blocks) + "\n"


def llama(width: int, hidden: int, layers: int, of_keys: int) -> list[Spec]:
    shapes = {"q": [width, width], "k": [of_keys, width], "v": [of_keys, width], "o": [width, width]}
    shapes |= {"gate_proj": [hidden, width], "up": [hidden, width], "down": [width, hidden], "norm": [2 * width]}
    named = {f"layers.{at}.{name}.weight": shape for at in range(layers) for name, shape in shapes.items()}
    tables = ["embed_tokens.weight", "lm_head.weight"][: 1 + (layers > 16)]
    return [(name, shape, "bfloat16", []) for name, shape in (named | {key: [128256, width] for key in tables}).items()]


def sizing_page() -> str:
    """Fills the guide's table with the forecasts for eight sites whose links and cores bound nothing."""
    needs_of = [label for what in ("Memory", "Disk") for label in (f"{what} of the first site", "Of each other")]
    table: list[list[object]] = [
        ["Model", "Step", "Shards", "Link of the first site", "Of each other", "Cores to merge", "Or GPUs", *needs_of]
    ]
    for name, specs, step_s, shards in (
        ("1 B", llama(2048, 8192, 16, 512), 2, 1),
        ("8 B", llama(4096, 14336, 32, 1024), 2, 4),
        ("70 B", llama(8192, 28672, 80, 1024), 10, 8),
    ):
        loads = _C.fragment_loads(specs, {})
        work = Workload(loads, MergeCost.assumed(loads), step_s, 10**6, reacts_late=True)
        found = Prediction(work, [Site(1e12, 1e12, shards=shards, merge_threads=10**4), *[Site(1e12, 1e12)] * 7])
        needs, sync_s = [found.needs(0), found.needs(1)], found.run.outcome.sync_s
        cores, gpus = work.merge.seconds(8, 1) / sync_s, work.merge.gpu_s / sync_s
        links = (f"{float(f'{8e-9 * one.up_bytes_per_s:.2g}'):g} Gbit/s" for one in needs)
        sizes = [*(one.memory for one in needs), *(one.disk for one in needs)]
        rounded = (f"{float(f'{one / 2**30:.2g}'):,.0f} GiB" for one in sizes)
        table.append([name, f"{step_s} s", shards, *links, f"{float(f'{cores:.2g}'):,.0f}", math.ceil(gpus), *rounded])
    table.insert(1, ["---"] * len(table[0]))
    rows = "".join(f"| {' | '.join(map(str, row))} |\n" for row in table)
    return re.sub(
        r"(?<=<!-- large_models -->\n\n)(\|.*\n)*\n?", f"{rows}\n", (ROOT / "docs/guides/sizing.md").read_text()
    )


PAGES = {
    "docs/guides/sizing.md": sizing_page,
    "docs/reference/python.md": python_page,
    "docs/reference/settings.md": settings_page,
    "docs/reference/cli.md": cli_page,
    "docs/reference/cluster.md": cluster_page,
    "docs/reference/troubleshooting.md": troubleshooting_page,
}


def main(arguments: list[str]) -> int:
    if arguments not in ([], ["--check"]):
        print(__doc__, file=sys.stderr)
        return 2
    stale = 0
    for name, page in PAGES.items():
        path, text = ROOT / name, page()
        if not arguments:
            path.write_text(text)
            print(f"{name} written")
            continue
        found = path.read_text() if path.exists() else ""
        if found != text:
            stale = 1
            print(f"{name} is not what the code says; run python tools/gen_docs.py and commit the result:")
            difference = difflib.unified_diff(
                found.splitlines(), text.splitlines(), name, "from the code", lineterm="", n=0
            )
            print("\n".join(list(difference)[:20]))
    if arguments and not stale:
        print("the generated pages are up to date")
    return stale


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
