"""Writes the generated pages of the manual: Python API, settings, commands and codes from the code.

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
from diloco._model.native import _C
from diloco._model.parameters import Spec
from diloco._tools.forecast.prediction import Prediction
from diloco._tools.forecast.workload import MergeCost, Site, Workload
from diloco.cli import app, lab
from diloco.cli.doctor import PANELS as DOCTOR_PANELS
from diloco.cli.launch import PANELS as LAUNCH_PANELS

ROOT = Path(__file__).resolve().parent.parent
MARK = "<!-- Written by tools/gen_docs.py. Change its source, not this page. -->"
CODES_MARK = "<!-- tools/gen_docs.py writes the rest of this page from csrc/diloco/base/codes.cpp. -->"
HEADING_OF_SETTINGS = "Settings of the run"

SETTINGS_INTRO = """\
A run needs no settings, because the preset `auto` [chooses them](../design/rule.md). Settings belong to the syncer,
which sends them to every learner, and refuses a learner that is given a different value. Only `staging_bytes`,
`staging_threads` and `device_buffer_bytes` are each learner's own. A joined site takes those from its environment.

| Source | Form |
|---|---|
| Command line | `diloco launch --setting sync_every=24`, or `diloco-syncer --sync-every 24` |
| Python | `diloco.Syncer(sync_every=24)` |
| Environment | `DILOCO_SYNC_EVERY=24` |
| File | `sync_every = 24` in the TOML file of `--config`, without sections |

An argument overrides the environment, which overrides the file. An empty variable counts as unset. An unknown name or
`DILOCO_*` variable is an error, and so is a value out of range, for which the message gives the range. Numbers may be
written as `1e3`, and sizes as `8MB` or `8MiB`. `diloco ctl set` can change the settings marked *live* during a run.
"""

# These settings get a table of their own.
OF_EXPERIMENTS = """\
mode offsets trigger step_counts fragmenter max_inflight grace grace_gamma grace_s grace_cap_s weights
staleness_discount max_staleness anchor outer_optimizer outer_beta2 outer_epsilon outer_delay outer_delay_c adopt
blend_alpha wire_rounding error_feedback
"""

PRESETS_INTRO = """\
## Presets

A preset supplies the values in its column for every setting that you do not set yourself, and an empty cell means
the value of `none`. [The guide](../guides/training.md#the-preset) compares `auto` with `finetune`, and the others
reproduce papers.
"""

CLI_INTRO = """\
The package installs `diloco`, and the native `diloco-syncer`, which is the same as `diloco syncer`. Each command shows
its options with `--help`, and [Exit codes](timeouts.md#exit-codes) lists the statuses. Several commands have these
options:
"""
SHARED_OPTIONS = ("json_file", "key_file", "syncer_key_file", "timeout_s")  # `diloco status` has them all.
OF_DOCTOR = """\
[The forecast](forecast.md#describing-sites) explains `--link`, `--sites`, `--site`, `--first-site` and `--hosted`.
These options describe the run as they do for `diloco launch`: {}.
"""
LABORATORY_INTRO = """\
## The laboratory

These commands measure and test diloco itself, and [repeat the paper's goodput table](../results/lab.md).

| Command | What it does |
|---|---|
"""

CODES_INTRO = """\
Match these codes in your own programs, because the wording may change. The `ValueError` of a refused learner has its
code in the attribute `code`, and so does the `ConnectionError` of `diloco.status()` and `diloco.ctl()`.
"""

CODE_KINDS = {
    "quality": ("The model's quality", "These may concern the model, so `diloco launch` repeats them at its end."),
    "other": (
        "Speed, connections and files",
        "The message says what has happened. `csrc/diloco/base/codes.cpp` defines each code.",
    ),
    "routine": ("Routine under a launcher", "`diloco launch` causes these, or reports them in its own words."),
}

PYTHON_INTRO = """\
This page has the signature of each public name, and says what it and its arguments are. In Python, `help()` shows the
types and the full text. Wherever `syncer`, `masters`, `local_buffers` or `**options` is not explained, it is that of
[`Learner`](#dilocolearner). [Train in a loop of your own](../guides/training.md) introduces the main calls.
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
# What stands in place of the arguments of these names, because another page or entry explains those.
ARGUMENTS_ELSEWHERE = {
    "diloco.Syncer": "The arguments are the options of [`diloco syncer`](cli.md#diloco-syncer), and any setting.",
    "diloco.integrations.lightning.DiLoCoCallback": (
        "`tokens` returns the number of tokens in a batch, and is `count_tokens` by default. The other arguments are "
        "those of [the Trainer's `join()`](#dilocointegrationstransformersjoin)."
    ),
}
# The methods of these classes are only named. They serve a loader, a checkpoint or the laboratory.
METHODS_BY_NAME = ("diloco.ProgressLR", "diloco.data.ByFile", "diloco.sim.VirtualCluster")
# The wrapper's methods that the Learner's entry explains.
AS_IN_LEARNER = ("report_loss", "report", "progress", "finished", "recover", "global_weights", "stats", "close")
Definition = ast.ClassDef | ast.FunctionDef


def code(text: str) -> str:
    return f"`{text.replace('|', chr(92) + '|')}`"


def listed(words: list[str], conjunction: str = "and") -> str:
    return f"{', '.join(words[:-1])} {conjunction} {words[-1]}" if words[1:] else words[0]


def settings_table(infos: list[light.SettingInfo]) -> list[str]:
    (of_default,) = (
        dict(one.values) | {"preset": one.name} for one in light.presets() if one.name == light.DEFAULT_PRESET
    )
    lines = ["| Setting | Default | Meaning |", "|---|---|---|"]
    for info in infos:
        value = of_default.get(info.name, info.default_value)
        name = f"`{info.name}`" + (" (live)" if info.live else "")
        meaning = prose(info.help.replace("docs/reference/settings.md", "[see below](#presets)")).replace("|", "\\|")
        unnamed = [one for one in info.choices if not re.search(rf"\b{one}[: ]", info.help) and one != value]
        if unnamed and "true" not in info.choices and info.name != "preset":
            meaning += f" It may be {listed([code(one) for one in info.choices], 'or')}."
        lines.append(f"| {name} | {code(value) if value else 'none'} | {meaning} |")
    return lines


def settings_page() -> str:
    rare = OF_EXPERIMENTS.split()
    by_name = {info.name: info for info in light.settings_table()}
    lines = [MARK, "", "# Settings", "", SETTINGS_INTRO]
    lines += settings_table([info for name, info in by_name.items() if name not in rare])
    lines += [
        "",
        "## Settings for experiments",
        "",
        "These choose [other algorithms](rounds.md) than the default one.",
        "",
    ]
    lines += settings_table([by_name[name] for name in rare])
    return "\n".join([*lines, *presets_section()]) + "\n"


def presets_section() -> list[str]:
    presets = light.presets()
    columns = {preset.name: dict(preset.values) for preset in presets}
    lines = ["", PRESETS_INTRO, "| Setting | " + " | ".join(f"`{name}`" for name in [*columns, "none"]) + " |"]
    lines.append("|---" * (len(columns) + 2) + "|")
    for info in light.settings_table():
        given = (values.get(info.name, info.default_value) for values in columns.values())
        cells = ["" if value == info.default_value else code(value) for value in given]
        if any(cells):
            lines.append(f"| `{info.name}` | " + " | ".join([*cells, code(info.default_value)]) + " |")
    papers = [preset for preset in presets if preset.source != "ours"]
    return [*lines, "", *(f"* `{preset.name}` follows {preset.source}. {preset.reason}" for preset in papers)]


def option_rows(parameters: list[Any]) -> list[str]:
    rows = ["| Option | Meaning |", "|---|---|"]
    for parameter in parameters:
        flag = bool(getattr(parameter, "is_flag", False))
        value = parameter.metavar or ("S" if parameter.name.endswith("_s") else parameter.name.upper())
        option = ", ".join(parameter.opts) + ("" if flag else f" {value}")
        name = value if parameter.param_type_name == "argument" else option
        default = f" The default is {code(str(parameter.default).removesuffix('.0'))}." if parameter.default else ""
        rows.append(f"| {code(name)} | {parameter.help}{default} |")
    return rows


def own_options(name: str, command: Any, shared: list[Any]) -> list[str]:
    """The options of a command that the page has not explained elsewhere, in the order of its help."""
    found = [one for one in command.params if one.help not in {option.help for option in shared}]
    panels = {"launch": LAUNCH_PANELS, "doctor": DOCTOR_PANELS}.get(name, {})
    order = [option for options in panels.values() for option in options]
    found.sort(key=lambda one: order.index(one.name) if one.name in order else -1)
    if name != "doctor":
        return option_rows(found)
    of_launch = {*panels["The script, as for diloco launch"], "shards"} - {"learners"}
    elsewhere = {*of_launch, *panels["The sites"], "script", "arguments"}
    text = OF_DOCTOR.format(listed([code(one.opts[0]) for one in found if one.name in of_launch]))
    return [text, *option_rows([one for one in found if one.name not in elsewhere])]


def program_help(command: list[str]) -> str:
    """What a program prints for --help, in an environment without settings."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("DILOCO_")}
    env |= {"COLUMNS": "100", "NO_COLOR": "1", "PYTHONPATH": str(ROOT)}
    done = subprocess.run([*command, "--help"], env=env, capture_output=True, text=True, check=True, timeout=120)
    return done.stdout


def fenced(text: str) -> list[str]:
    return ["```", *(line.rstrip() for line in text.strip("\n").splitlines()), "```"]


def verbs(group: Any) -> Iterator[tuple[str, Any]]:
    """Every command with its words; groups are only their commands."""
    for name in group.list_commands(None):
        command = group.get_command(None, name)
        if hasattr(command, "commands"):
            yield from ((f"{name} {inner}", found) for inner, found in verbs(command))
        else:
            yield name, command


def cli_page() -> str:
    commands = dict(verbs(typer.main.get_command(app)))
    shared = [one for one in commands["status"].params if one.name in SHARED_OPTIONS]
    of_laboratory = dict(verbs(typer.main.get_group(lab.app)))
    of_product = {name: command for name, command in commands.items() if name not in of_laboratory}
    lines = [MARK, "", "# Command line", "", CLI_INTRO, "| Option | Meaning | Commands |", "|---|---|---|"]
    for option, row in zip(shared, option_rows(shared)[2:], strict=True):
        users = (name for name, command in of_product.items() if option.help in {one.help for one in command.params})
        lines.append(f"{row} {', '.join(map(code, users))} |")
    lines.append("")
    for name in of_product:
        lines += [f"## diloco {name}", ""]
        if name == "syncer":
            own, _, _ = program_help([sys.executable, "-m", "diloco", "syncer"]).partition(HEADING_OF_SETTINGS)
            options = re.sub(r"(?m)^ *-h,--help.*\n| \[default none\]", "", own.partition("Options:\n")[2])
            lines += [
                "Run a syncer until SIGTERM. Every [setting](settings.md) is an option too.",
                "",
                *fenced(options),
            ]
        elif name == "audit":
            lines += fenced(program_help([sys.executable, str(ROOT / "diloco" / "audit.py")]))
        else:
            lines += [commands[name].help.partition("\n\nExample:")[0], "", *own_options(name, commands[name], shared)]
        lines.append("")
    rows = (
        f"| `diloco {name}` | {sentences(commands[name].help)[0]} |\n" for name in commands if name in of_laboratory
    )
    return "\n".join([*lines, LABORATORY_INTRO + "".join(rows)])


def troubleshooting_page() -> str:
    """Only what follows the mark is generated."""
    written = (ROOT / "docs/reference/troubleshooting.md").read_text().partition(CODES_MARK)[0]
    lines = [written.rstrip(), "", CODES_MARK, "", "## Codes", "", CODES_INTRO]
    for kind, (heading, intro) in CODE_KINDS.items():
        codes = sorted((info for info in light.codes_table() if info.kind == kind), key=lambda info: info.name)
        if kind == "quality":  # The reader must judge these, perhaps long after the message.
            rows = ["| Code | Meaning | What to do |", "|---|---|---|"]
            rows += [f"| `{info.name}` | {info.meaning} | {info.remedy} |" for info in codes]
        else:
            rows = ["| Code | What to do |", "|---|---|"]
            for remedy in dict.fromkeys(info.remedy for info in codes):
                rows.append(f"| {', '.join(code(info.name) for info in codes if info.remedy == remedy)} | {remedy} |")
        lines += [f"### {heading}", "", intro, "", *rows, ""]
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


def sentences(text: str) -> list[str]:
    return re.split(r"(?<=\.) (?=[A-Z`])", prose(text))


def summary(node: Definition) -> str:
    return prose((ast.get_docstring(node) or "").partition("\n\n")[0])


def arguments_of(node: Definition) -> list[str]:
    """A list item for each argument or attribute, with its first sentence and the one that gives its default."""
    sections = re.findall(r"(?m)^(?:Args|Keyword Args|Attributes):\n((?:    .*\n?)+)", ast.get_docstring(node) or "")
    items = []
    for entry in (entry for section in sections for entry in re.split(r"(?m)^    (?=\S)", section)[1:]):
        name, _, text = entry.partition(":")
        first, *rest = sentences(text)
        if not re.search(r"(?i)as for `(Learner|steps\(\))`\.|^The keyword arguments of `Learner`\.", first):
            items.append(" ".join([f"- `{name}`:", first, *(one for one in rest if re.match("(The|By) default", one))]))
    return items


def members_of(name: str, methods: list[ast.FunctionDef]) -> list[str]:
    """The blocks about a class's methods and properties."""
    calls = {one.name: f"`{one.name}{parameters(one)}`" for one in methods}
    if name in METHODS_BY_NAME:
        return [f"It has {listed(list(calls.values()))}."]
    forwarded = AS_IN_LEARNER if name == "diloco.DiLoCoOptimizer" else ()
    lines: list[str] = []
    for method in (one for one in methods if one.name not in forwarded):
        lines.append(f"- **{calls[method.name]}**: {summary(method)}")
        lines += [f"    {line}" for line in arguments_of(method) if f"    {line}" not in lines]
    rest = (
        f"{listed([calls[one] for one in forwarded])} work as [the learner's](#dilocolearner) do." if forwarded else ""
    )
    return ["It has these methods and properties:", "\n".join(lines), rest]


def entry(name: str) -> list[str]:
    module, node = find(name)
    call = re.findall(r"\S.{0,99}(?:$|,(?= ))", name + signature(module, node))
    blocks = [
        f"### {name}",
        "```python\n" + "\n    ".join(call) + "\n```",
        summary(node),
        ARGUMENTS_ELSEWHERE.get(name) or "\n".join(arguments_of(node)),
    ]
    methods = [one for one in methods_of(module, node) if ast.get_docstring(one)]
    if methods := [one for one in methods if not UNLISTED_METHODS.fullmatch(one.name)]:
        blocks += members_of(name, methods)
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
