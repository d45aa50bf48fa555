"""Files, flags and variables as people type and save them are read, and absurd ones are refused in one line."""

import json
import sys

import pytest
import tomli
from launch import run_diloco, run_program
from toys import QUICK, small_model

import diloco
from diloco import audit
from diloco._base import config
from diloco._base.light import light
from diloco._lab.testing import Keys, syncer_program

MARK = "\ufeff"
SAVED = {
    "as written": lambda text: text,
    "byte order mark": lambda text: MARK + text,
    "CRLF": lambda text: text.replace("\n", "\r\n"),
    "CR": lambda text: text.replace("\n", "\r"),
    "no last line end": lambda text: text.rstrip("\n"),
    "spaces": lambda text: "".join(f"\t {line}  \n\n" for line in text.splitlines()),
    "comments": lambda text: "#team a\n" + text.replace("\n", "  # it's [mine\n"),
}


@pytest.fixture(params=SAVED)
def save(request):
    def write(path, text):
        path.write_bytes(SAVED[request.param](text).encode())
        return path

    return write


def from_file(tmp_path, text):
    (tmp_path / "run.toml").write_text(text)
    return light.settings_from_file(str(tmp_path / "run.toml"))


def test_a_settings_file_is_read_however_it_was_saved(tmp_path, save):
    text = (
        "credit_window_bytes = 2 MiB\npreset = 'Finetune'\nmax_tokens = 1e6\nrun_id = '1.10'\nerror_feedback = False\n"
    )
    read = light.settings_from_file(str(save(tmp_path / "run.toml", text)))
    wanted = {"credit_window_bytes": "2097152", "preset": "finetune", "max_tokens": "1000000", "run_id": "1.10"}
    assert wanted.items() <= read.items()


def test_key_files_work_however_they_were_saved(tmp_path, save, syncer):
    keys = Keys(tmp_path)
    for file in tmp_path.iterdir():
        save(file, file.read_text())
    assert diloco.status(syncer(keys=keys).endpoint, **keys.files())["learners"] == []


def test_a_learner_whose_line_is_commented_out_is_disconnected(tmp_path, syncer):
    keys = Keys(tmp_path, "alice")
    live = syncer(keys=keys)
    with diloco.Learner(small_model(), live.endpoint, learner_id="alice", **keys.files("alice")):
        live.wait_for("join")
        line = (tmp_path / "alice.public").read_text()
        keys.allow_list.write_text(keys.allow_list.read_text().replace(line, f"#{line}"))
        assert live.wait_for("leave")["learner"] == "alice"


def test_keygen_refuses_a_name_that_would_become_a_comment(tmp_path):
    with pytest.raises(ValueError, match="would read 'a #b' as 'a'"):
        light.write_key_files(str(tmp_path), "a #b")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("name", "typed", "value"),
    [("credit_window_bytes", "8MiB", 8 << 20), ("max_tokens", "1e6", 10**6), ("sync_every", "1_000", 1000)],
)
def test_sizes_and_counts_are_read_alike_everywhere(tmp_path, syncer, monkeypatch, name, typed, value):
    flag = syncer(options=[f"--{name.replace('_', '-')}", typed, "--capture-bytes", "1GiB"])
    monkeypatch.setenv(f"DILOCO_{name.upper()}", f" {typed}\r")
    for read in (
        flag.wait_for("start")["settings"],
        from_file(tmp_path, f"{name} = {typed}"),
        from_file(tmp_path, f"{name} = '{typed}'"),
        config.environment_settings(),
        config.setting_texts({name: typed}, "a test", ()),
    ):
        assert read[name] == str(value)


def test_the_options_of_commands_take_counts_as_settings_do():
    done = run_diloco("simulate", "cluster", "--events", "1e2", "--seed", "1_0e1", "--json", "-")
    plain = run_diloco("simulate", "cluster", "--events", "100", "--seed", "100", "--json", "-")
    assert json.loads(done.stdout)["events"] == json.loads(plain.stdout)["events"] >= 100
    assert run_diloco("simulate", "cluster", "--events", "1.5").returncode == 2


@pytest.mark.parametrize("line", ["preset = finetune", "run_id = 1.10", "run_id = 0x10", "run_id = 2026-01-01"])
def test_text_without_quotes_is_told_to_have_them(tmp_path, line):
    name, _, value = line.split()
    with pytest.raises(
        ValueError, match=f"run.toml:2: {name} is text, and text needs quotes: write {name} = '{value}'"
    ):
        from_file(tmp_path, f"sync_every = 8\n{line}  # mine\n")


@pytest.mark.parametrize(
    "text",
    [
        r"""run_id = 'a\b # "c"'  # 'd'""",
        r'''"run_id"="a\\b\"\u00e9\u20ac\U0001F600\u0041"''',
        'run_id = """\na"b\\  \n\n   c"""""',
        "\t'run_id'\t=\t'''a'b\\n''''",
        "run_id = 1.5",
        "sync_every = 0x1_f",
        "sync_every = 0o17\nnum_fragments = 0b11\nmin_quorum = +2",
    ],
)
def test_a_settings_file_means_what_toml_says(tmp_path, text):
    wanted = {name: str(value) for name, value in tomli.loads(text).items()}
    assert wanted and wanted.items() <= from_file(tmp_path, text).items()


@pytest.mark.parametrize(
    "line",
    [
        *(
            "run_id = 'a",
            "run_id = '''a'",
            "run_id = 'a' b",
            "run_id =",
            "run_id",
            "= 1",
            "run_id.a = 1",
            "run_id = {}",
        ),
        *(r'run_id = "\d"', r'run_id = "\ud800"', r'run_id = "\u12"', 'run_id = "\\'),
    ],
)
def test_what_is_no_flat_toml_is_refused_with_its_line(tmp_path, line):
    with pytest.raises(ValueError, match=r"run\.toml:3: expected `name = value`"):
        from_file(tmp_path, f"sync_every = 8\n\n{line}")


def test_other_mistakes_in_files_are_named(tmp_path):
    assert from_file(tmp_path, "run_id = 7")["run_id"] == "7"
    with pytest.raises(ValueError, match=r':1: max_tokens must be a whole number .* got "1B"'):
        from_file(tmp_path, "max_tokens = 1B")
    with pytest.raises(ValueError, match=r'such as 1000 or 1e6, got "32.000"'):
        from_file(tmp_path, "max_tokens = 32.000")
    with pytest.raises(ValueError, match=r"write preset = 'finetune'"):
        from_file(tmp_path, "preset = \u201cfinetune\u201d")
    with pytest.raises(ValueError, match=r":2: .*redefine"):
        from_file(tmp_path, "credit_window_bytes = 8MiB\ncredit_window_bytes = 4MiB")


def test_spaces_around_merge_rules_are_no_part_of_them():
    from diloco.sim import LearnerSpec, VirtualCluster

    layout = dict.fromkeys("abc", (16, 16))
    cluster = VirtualCluster(
        [LearnerSpec("l")], preset="none", layout=layout, merge_overrides=" ^a = MEAN; ^b=mean; ^z=mean; "
    )
    cluster.run_until(5)
    (unmatched,) = [line for line in cluster.log_lines() if "merge_overrides" in line and "^z" in line]
    assert "^a" not in unmatched and "^b" not in unmatched


def test_empty_variables_are_unset_and_an_address_may_end_in_a_newline(syncer, monkeypatch):
    empty = dict.fromkeys(("DILOCO_SYNC_EVERY", "DILOCO_LEARNER_ID", "DILOCO_LOG_LEVEL", "DILOCO_TYPO"), "")
    live = syncer(env=empty, **QUICK)
    for name, value in (empty | {"DILOCO_SYNCER": f"{live.endpoint}\n", "DILOCO_KEY_FILE": " "}).items():
        monkeypatch.setenv(name, value)
    with diloco.Learner(small_model()) as learner:
        assert learner.learner_id and live.wait_for("join")["learner"] == learner.learner_id
    assert light.parse_endpoints(" TCP://a:1, b:2\r\n") == ["tcp://a:1", "tcp://b:2"]


def refusal(*argv):
    """The one line of a program that has 1 GiB of memory."""
    done = run_program("prlimit", f"--data={1 << 30}", *argv, env={"OMP_NUM_THREADS": "1"})
    lines = (done.stdout + done.stderr).splitlines()
    assert done.returncode in (1, 2) and len(lines) == 1 and len(lines[0]) < 400, lines
    return lines[0]


def test_a_pattern_that_no_learner_could_receive_is_refused_at_the_start(tmp_path):
    (tmp_path / "run.toml").write_text(r'merge_overrides = "\bhead\b=mean"')
    assert "in single quotes" in refusal(syncer_program(), "--config", tmp_path / "run.toml")


def test_a_negative_size_is_refused_with_the_range():
    assert f"from 0 to {2**64 - 1}, got '-1'" in refusal(syncer_program(), "--capture-bytes", "-1")


@pytest.mark.parametrize("pattern", ["(" * 20_000 + ")" * 20_000, "(" * 201 + ")" * 201, "a" * 100_000], ids=len)
def test_a_pattern_has_limits(pattern):
    assert "at most 16384 bytes and 200 nested" in refusal(syncer_program(), f"--merge-overrides={pattern}=mean")


@pytest.mark.parametrize(
    "text", ["a = " + "[" * 600 + "]" * 600, "a = " + "{a=" * 600 + "1" + "}" * 600, "a." * 200_000 + "a = 1"], ids=len
)
def test_nesting_has_a_limit(tmp_path, text):
    (tmp_path / "deep").write_text(text)
    assert "limit of 64 levels" in refusal(syncer_program(), "--config", tmp_path / "deep")


def test_nesting_in_json_has_a_limit(tmp_path):
    (tmp_path / "deep").write_text('{"event":"start","t":0,"x":' + "[" * 600 + "]" * 600 + "}\n")
    done = run_diloco("simulate", "cluster", "--replay", tmp_path / "deep")
    assert done.returncode == 2 and "limit of 64 levels" in done.stderr
    with pytest.raises(audit.AuditError, match="line 1 is nested deeper than the limit of 64 levels"):
        audit.read_events([tmp_path / "deep"])
    (tmp_path / "flat").write_text(json.dumps({"event": "note", "text": '\\"[' * 600, "x": [[]] * 600}))
    assert len(audit.read_events([tmp_path / "flat"])[0]) == 1


def test_a_file_of_3_gb_is_refused_within_1_gib_of_memory(tmp_path):
    huge, command = tmp_path / "huge", (sys.executable, "-m", "diloco")
    with huge.open("wb") as file:
        file.truncate(3 * 10**9)
    assert "limit of 1 MiB" in refusal(syncer_program(), "--config", huge)
    assert "limit of 64 MiB" in refusal(syncer_program(), "--bind", "127.0.0.1:0", "--event-log", huge)
    assert "limit of 64 MiB" in refusal(*command, "audit", huge, "--ledger-dir", tmp_path)
    assert huge.stat().st_size == 3 * 10**9
