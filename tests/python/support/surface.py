"""Lists what the installed package offers to programs: names, arguments, command-line flags and report keys."""

import importlib
import inspect
import re
import subprocess
import sys

import torch
import typer.main

import diloco
import diloco.audit
from diloco.cli import app
from diloco.testing import syncer_program

MODULES = ["diloco"] + [
    f"diloco.{name}"
    for name in (
        "console",
        "data",
        "logs",
        "metrics",
        "ops",
        "sim",
        "testing",
        "integrations.transformers",
        "integrations.lightning",
        "integrations.deepspeed",
    )
]
PLAIN = bool | int | float | str | tuple | None


def parameters_of(function):
    try:
        return inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return ()


def arguments(path, function):
    for position, parameter in enumerate(parameters_of(function)):
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY, parameter.POSITIONAL_ONLY):
            yield f"{path}({parameter.name}=)"
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.POSITIONAL_ONLY):
            yield f"{path}({parameter.name} at {position})"


def public(owner):
    return [(name, value) for name, value in inspect.getmembers(owner) if not name.startswith("_")]


def python_objects():
    for module in MODULES:
        for name, value in public(importlib.import_module(module)):
            yield f"{module}.{name}", value
            for member, item in public(value) if inspect.isclass(value) else ():
                yield f"{module}.{name}.{member}", item


def python_names():
    for path, value in python_objects():
        yield path
        yield from arguments(path, value)


def subcommands(command):
    names = command.list_commands(None) if hasattr(command, "commands") else ()
    return [(name, command.get_command(None, name)) for name in names]


def command_flags(path, command):
    for flag in ("--help", *(flag for option in command.params for flag in option.opts + option.secondary_opts)):
        yield f"{path} {flag}"
    for name, below in subcommands(command):
        yield from command_flags(f"{path} {name}", below)


def help_flags(path, argv):
    shown = subprocess.run([*argv, "--help"], capture_output=True, text=True, check=True).stdout
    return [f"{path} {flag}" for flag in re.findall(r"(?m)^[\W\s]{0,8}(--[a-z][a-z0-9-]+)", shown)]


def flags():
    yield from command_flags("diloco", typer.main.get_command(app))
    yield from help_flags("diloco-syncer", [syncer_program()])
    yield from help_flags("diloco syncer", [sys.executable, "-m", "diloco", "syncer"])
    yield from help_flags("diloco audit", [sys.executable, diloco.audit.__file__])  # it parses its own arguments


def keys(path, value):
    if isinstance(value, list) and value:
        value = value[0]
    for key, item in value.items() if isinstance(value, dict) else ():
        yield f"{path}.{key}"
        yield from keys(f"{path}.{key}", item)


def report_keys():
    with diloco.Syncer() as syncer, diloco.Learner(torch.nn.Linear(2, 2), syncer.endpoint, learner_id="a") as learner:
        return [*keys("stats()", learner.stats()), *keys("status()", syncer.status())]


def offered():
    return {*python_names(), *flags(), *report_keys()}


def argument_defaults(path, function):
    if str(getattr(function, "__module__", "")).startswith("diloco") and callable(function):
        for parameter in parameters_of(function):
            if isinstance(parameter.default, PLAIN):
                yield f"{path}({parameter.name}=)", repr(parameter.default)


def flag_defaults(path, command):
    for option in command.params:
        if isinstance(option.default, PLAIN) and not option.required:
            yield f"{path} {option.opts[0]}", repr(getattr(option.default, "value", option.default))
    for name, below in subcommands(command):
        yield from flag_defaults(f"{path} {name}", below)


def defaults(settings_page):
    """Returns the defaults of arguments, flags and settings. The page of the settings is generated from the code."""
    found = dict(flag_defaults("diloco", typer.main.get_command(app)))
    for path, value in python_objects():
        found.update(argument_defaults(path, value))
    rows = re.findall(r"(?m)^\| `(\w+)`[ (a-z)]*\| (.*?) \|", settings_page)
    return found | {f"setting {name}": value.strip("`") for name, value in reversed(rows)}
