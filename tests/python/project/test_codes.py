"""Every warning and refusal in the sources has a code, and the table has no others."""

import ast
import re
from pathlib import Path

from diloco._base.light import light

ROOT = Path(__file__).resolve().parents[3]
CODES = [info.name for info in light.codes_table()]
NATIVE = {
    file: file.read_text()
    for file in (ROOT / "csrc").rglob("*")
    if file.suffix in (".cpp", ".h") and file.stem != "codes"
}
NATIVE_WARNING = re.compile(r'(?:(?:LogLevel::k(?:Warning|Error)|_level\(\))(?:,| :)|log_line\("|TORCH_WARN\()')
ITS_CODE = re.compile(r'\s*(?:"[a-z-]+",|refusal_code\()|[^;]*?coded\("')
REFUSAL = r'(?:\breject\([^;"]*|Reject\{|refuse\(\{|expel\([^;"]*|kStaleSyncer = )"(\w+)"'
NATIVE_CODE = r'(?:coded\(|(?:LogLevel::k\w+|_level\(\)),\s*|refusal = [^;"]*|ConnectionError, error, )"([a-z-]+)"'


def python_calls(pattern):
    for file in (ROOT / "diloco").rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Call) and re.fullmatch(pattern, ast.unparse(node.func)):
                yield file, node


def test_codes_are_distinct_and_each_is_explained_with_its_remedy():
    assert len(set(CODES)) == len(CODES)
    for info in light.codes_table():
        assert re.fullmatch(r"[a-z]+(-[a-z]+)*", info.name) and re.fullmatch(r"[A-Z][^.]+\.", info.meaning), info.name
        assert info.remedy.endswith("."), info.name


def test_every_native_warning_has_a_code():
    found = [(file.name, text[at.end() :]) for file, text in NATIVE.items() for at in NATIVE_WARNING.finditer(text)]
    assert found and [(name, rest[:80]) for name, rest in found if not ITS_CODE.match(rest)] == []


def test_the_library_warns_only_through_the_function_that_takes_a_code():
    calls = python_calls(r"(logger|logging|warnings)\.(warn|warning|error|exception|critical)")
    assert [file.name for file, _ in calls] == ["errors.py"]


def test_the_table_has_exactly_the_codes_of_the_sources():
    native = "\n".join(NATIVE.values())
    used = {*re.findall(NATIVE_CODE, native)}
    used |= {"refused-" + code.replace("_", "-") for code in re.findall(REFUSAL, native)}
    given = {ast.unparse(call.args[0]) for _, call in python_calls(r"log_warning|(.*\.)?_?warn")}
    used |= {code.strip("'") for code in given - {"code"}}
    for pattern, at in ((r"coded|Silence|.*context\.fail", 0), ("Say", 1), (r".*\.say_once", 2)):
        calls = python_calls(pattern)
        used |= {code.value for _, call in calls for code in call.args[at : at + 1] if isinstance(code, ast.Constant)}
    assert used == set(CODES)
