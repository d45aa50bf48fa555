"""Every warning and refusal in the sources has a code, the table has no others, and a test expects each."""

import ast
import functools
import re
from pathlib import Path

import pytest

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
NATIVE_EXPECTATION = r'(?:EXPECT|ASSERT)_TRUE\([^;!]*?\[([a-z-]+)\]"'


@functools.cache
def all_python_calls():
    nodes = ((file, node) for file in ROOT.glob("diloco/**/*.py") for node in ast.walk(ast.parse(file.read_text())))
    return [(file, node, ast.unparse(node.func)) for file, node in nodes if isinstance(node, ast.Call)]


def python_calls(pattern):
    return [(file, node) for file, node, name in all_python_calls() if re.fullmatch(pattern, name)]


def required_texts(condition):
    """Yields the strings of a condition, without those that it negates or has an alternative to."""
    match condition:
        case ast.Constant(str(text)):
            yield text
        case ast.UnaryOp(ast.Not()) | ast.BoolOp(ast.Or()) | ast.Compare(ops=[ast.NotIn() | ast.Lt() | ast.LtE()]):
            pass
        case ast.Compare(ops=[ast.Eq()], comparators=[ast.Constant(0) | ast.List([])]):
            pass
        case ast.Compare(ops=[ast.Eq() | ast.In() | ast.GtE(), *_]) if re.search(r"\bcode", ast.unparse(condition)):
            yield re.sub(r"'([a-z-]+)'", r"[\1]", ast.unparse(condition))  # These are compared without brackets.
        case _:
            for part in ast.iter_child_nodes(condition):
                yield from required_texts(part)


def expected_codes(source):
    """Returns the codes that a test file asserts, waits for in a process's output, or matches in an exception."""
    texts = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Assert(wanted) | ast.keyword("match", wanted):
                texts += required_texts(wanted)
            case ast.Call(ast.Attribute(_, "wait_line") | ast.Name("fails"), [*_, wanted]):
                texts += required_texts(wanted)
    return {code for text in texts for code in re.findall(r"\[([a-z-]+)\\?\]", text)}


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
    for pattern, at in ((r"coded|refused|Silence|.*context\.fail", 0), ("Say", 1), (r".*\.say_once", 2)):
        calls = python_calls(pattern)
        used |= {code.value for _, call in calls for code in call.args[at : at + 1] if isinstance(code, ast.Constant)}
    assert used == set(CODES)


def test_every_code_is_expected_by_a_test():
    expected = set()
    for file in {*ROOT.glob("tests/python/*/test_*.py")} - {Path(__file__).resolve()}:
        source = file.read_text()
        if any(code in source for code in CODES):
            expected |= expected_codes(source)
    for file in ROOT.glob("tests/cpp/**/*.cpp"):
        expected.update(re.findall(NATIVE_EXPECTATION, file.read_text()))
    assert sorted(set(CODES) - expected) == []


@pytest.mark.parametrize(
    ("source", "counts"),
    [
        ("assert done and '[a-b]' in log", True),
        ("assert error.code == 'a-b'", True),
        ("syncer.wait_line('[a-b]')", True),
        (r"pytest.raises(ValueError, match=r'why \[a-b\]')", True),
        ("KNOWN = ['a-b', '[a-b]']", False),
        ("assert record['a-b'] == 2", False),
        ("assert done, '[a-b]'", False),
        ("assert done or '[a-b]' in log", False),
        ("assert '[a-b]' not in log", False),
        ("assert not said('[a-b]')", False),
        ("assert log.count('[a-b]') == 0", False),
        ("assert log.count('[a-b]') <= 1", False),
    ],
)
def test_a_code_that_is_only_named_or_ruled_out_is_not_expected(source, counts):
    assert expected_codes(source) == ({"a-b"} if counts else set())
