"""Breaks the core on purpose and shows that the virtual cluster notices.

    tools/mutations.py            all mutations and both controls
    tools/mutations.py --quick    five mutations and one control
    tools/mutations.py NAME ...   these

A mutation changes one to three lines of a copy of one source. The copy is compiled with the command of the build
folder and linked in place of the original; then `diloco-simulate` runs at most 100,000 events (with small tensors, so
that values are checked too). It is caught if an invariant that is expected here is reported, by name: a crash does not
count. A control changes lines without changing what they mean, and must survive.

Exit status 0 only if every mutation was caught by an expected invariant and every control survived.
"""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CSRC = ROOT / "csrc" / "diloco"
MUTATED = ("kernels/cpu", "merge", "quorum", "rule", "core")
BUILD = ROOT / os.environ.get("DILOCO_BUILD_DIR", f"build/{sys.implementation.cache_tag}")
PROGRAM = "csrc/diloco/sim/diloco-simulate"
EVENTS = 100_000
SEED = 1
LATER_SEED = 100  # the first one whose scenario may have the fit, buffers or leases
LIMIT_S = 300


@dataclass(frozen=True)
class Mutation:
    name: str
    kind: str  # what of the core it breaks
    old: str  # occurs once in the layers of MUTATED
    new: str
    caught_by: tuple[str, ...]  # invariants, any of them; none: a control, which must survive
    quick: bool = False
    seed: int = SEED

    @cached_property
    def source(self) -> str:
        """The file below csrc/diloco that has the line."""
        files = [file for layer in MUTATED for file in (CSRC / layer).rglob("*.cpp")]
        found = [str(file.relative_to(CSRC)) for file in files for _ in range(file.read_text().count(self.old))]
        if len(found) != 1:
            raise SystemExit(f"mutations: '{self.name}' expects {self.old!r} once, and found it in {found}")
        return found[0]


@dataclass
class Result:
    mutation: Mutation
    invariant: str  # the first one reported, "" = none
    event: int
    problem: str  # "" = as expected


MUTATIONS = [
    Mutation(
        "a round closes with one contribution too few",
        "quorum",
        "return round.complete >= round.quorum && (",
        # A round without any contribution would crash the core before an invariant could report it.
        "return round.complete > 0 && round.complete + 1 >= round.quorum && (round.complete < round.quorum || ",
        ("quorum",),
    ),
    Mutation(
        "a round opens with one learner fewer than the quorum",
        "quorum",
        "*clock, now());\n    round.quorum = fragments_.quorum_of(p);",
        "*clock, now());\n    round.quorum = std::max(1u, fragments_.quorum_of(p) - 1);",
        ("quorum",),
        quick=True,
    ),
    Mutation(
        "the run follows the fastest learner, not the K-th",
        "quorum",
        "return kth->clock;",
        "return std::max_element(pace.begin(), pace.end(), [](const LearnerPace& a, const LearnerPace& b) "
        "{ return a.clock < b.clock; })->clock;",
        ("schedule",),
    ),
    Mutation(
        "the grace window is twice as long",
        "grace",
        "round.window_end = now() + window.seconds;",
        "round.window_end = now() + 2.0 * window.seconds;",
        ("grace_deadline", "grace_window"),
    ),
    Mutation(
        "the grace window ignores the time that the quorum took",
        "grace",
        "- (xi_quorum + xi_sync);",
        "- xi_sync + 0.0 * xi_quorum;",
        ("grace_window",),
    ),
    Mutation(
        "one learner that was asked is not waited for",
        "grace",
        "if (round.waited_for == 0) return",
        "if (round.waited_for <= 1) return",
        ("all_present",),
        quick=True,
    ),
    Mutation(
        "uploads that make progress are not waited for",
        "grace",
        "until = std::max(until, since + patience);",
        "until = std::min(until, since + patience);",
        ("complete_rounds",),
        quick=True,
    ),
    Mutation(
        "a complete round takes only part of an outer step",
        "grace",
        "|| std::ranges::any_of(round.members, is_this)) continue;",
        "|| !std::ranges::any_of(round.members, is_this)) continue;",
        ("share",),
    ),
    Mutation(
        "steps are counted from the start of the process",
        "counters",
        "tokens(), steps() - fragment.ledger.from_steps(), clock(),",
        "tokens(), steps(), clock(),",
        ("counters",),
    ),
    Mutation(
        "the clock of an adopted round is ignored",
        "counters",
        "clock = std::max(clock(), image.clock);",
        "clock = std::max(clock(), image.clock - image.clock);",
        ("counters",),
    ),
    Mutation(
        "merged tokens are not recorded",
        "counters",
        "account.merged_to[p] = member.begin.to;",
        "account.merged_to[p] = member.begin.from;",
        ("merged_once", "merged_table", "eligibility"),
    ),
    Mutation(
        "a version number is used twice",
        "versions",
        "job.next_version = {epoch(), slot.state->version.n + 1};",
        "job.next_version = {epoch(), slot.state->version.n + slot.state->version.n % 2};",
        ("version_order",),
    ),
    Mutation(
        "a restarted syncer reuses the previous epoch",
        "versions",
        "epoch_ = std::max({epoch_ + 1, options_.epoch_floor + 1, at_least});",
        "epoch_ = std::max({epoch_ + 1, options_.epoch_floor, at_least - 1});",
        ("version_order",),
    ),
    Mutation(
        "the ledger omits work that an overwrite discards",
        "ledger",
        "  discard(out, sent_to, tokens, reason);\n",
        "  if (sent_to > from_) discard(out, sent_to, tokens, reason);\n",
        ("tokens_partition",),
        quick=True,
    ),
    Mutation(
        "the merged table omits learners that have left",
        "ledger",
        "if (merged_to[p] > 0) table.emplace_back(incarnation, merged_to[p]);",
        "if (merged_to[p] > 1000000000) table.emplace_back(incarnation, merged_to[p]);",
        ("merged_table",),
    ),
    Mutation(
        "the mailbox accepts tokens that are already merged",
        "mailbox",
        "if (contribution.begin.from < merged_to) {",
        "if (contribution.begin.to < merged_to) {",
        ("merged_once", "mailbox"),
    ),
    Mutation(
        "a replaced process may join again",
        "supersede",
        "  account.tombstoned = true;\n",
        "",
        ("tombstone", "one_session", "mailbox"),
    ),
    Mutation(
        "a learner contributes again before it has adopted its last merge",
        "eligibility",
        "|| adopted < account.merged_in[p] ||",
        "|| (adopted < account.merged_in[p] && adopted.n == 0) ||",
        ("eligibility",),
        quick=True,
    ),
    Mutation(
        "stragglers may not contribute",
        "eligibility",
        "if (eligible(session, round.fragment, round.clock)) asked",
        "if (session.pace.clock() >= round.clock && eligible(session, round.fragment, round.clock)) asked",
        ("no_starvation",),
    ),
    Mutation(
        "too few fragments are staged ahead",
        "arming",
        "fragments_[p].due <= horizon && can_be_asked(p)",
        "fragments_[p].due + 2 <= horizon && can_be_asked(p)",
        ("armed",),
    ),
    Mutation(
        "the outer step goes the wrong way",
        "sign",
        "const float theta = in.theta[at + i] - in.lr * direction;",
        "const float theta = in.theta[at + i] + in.lr * direction;",
        ("merge_value",),
    ),
    Mutation(
        "rebase adds the merged work a second time",
        "sign",
        "  if (how.merged && how.formula == AdoptFormula::kRebase) action.sent = how.merged->staged.image->bytes;\n",
        "",
        ("taken_off",),
    ),
    Mutation(
        "the clock of a fragment does not advance",
        "schedule",
        "earliest->due = delayed ? round.clock + fragments_.sync_every() : fragments_.next_due_clock(p, round.clock);",
        "earliest->due = round.clock + 1 + 0 * delayed;",
        ("schedule",),
    ),
    Mutation(
        "a request reserves no memory",
        "memory",
        "{now(), session.adopted[p], fragments_[p].contribution.bytes}",
        "{now(), session.adopted[p], 0}",
        ("memory_bound",),
    ),
    Mutation(
        "a sender counts half of what it sends",
        "credit",
        "credit_.spend(chunk.slice.size);",
        "credit_.spend(chunk.slice.size / 2);",
        ("credit",),
    ),
    Mutation(
        "the syncer does not count what has arrived",
        "credit",
        "  lane.uplink_credit.receive(payload.size());\n",
        "",
        ("no_starvation", "due_merged", "credit"),
    ),
    Mutation(
        "a round merges only its quorum, although more has arrived",
        "mailbox",
        "if (!account.mailbox[p] || (round",
        "if (!account.mailbox[p] || round.members.size() == round.quorum || (round",
        ("mailbox",),
    ),
    Mutation(
        "a weight is the square of the tokens, not divided by the steps",
        "weights",
        "tokens * (tokens / steps);",
        "tokens * tokens + 0.0 * steps;",
        ("weights",),
    ),
    Mutation(
        "a shard serves the fragments of other shards",
        "shards",
        "p < plan_.size() && plan_.fragments[p].shard == options().shard;",
        "p < plan_.size() && plan_.fragments[p].shard < options().shards;",
        ("own_shard",),
    ),
    Mutation(
        "the previous round's change is sent",
        "changes",
        "  slot.change.reset();\n",
        "  const Image stale = slot.change ? slot.change->bytes : round.result.change;\n  slot.change.reset();\n"
        "  if (stale.bytes) found->result.change = stale;\n",
        ("anchor_is_shadow",),
    ),
    Mutation(
        "the syncer ignores the rounding of a compressed change",
        "changes",
        "decode_onto(shadow, change.codec, encoded, count, next);",
        "std::copy_n(theta_of(index) + begin, count, next);",
        ("anchor_is_shadow", "merge_value"),
    ),
    Mutation(
        "a compressed change drops the error of the previous one",
        "changes",
        ".local = shadow,",
        ".local = job_.previous->theta->f32() + job_.in.segments[index].element_offset + begin,",
        ("merge_value",),
    ),
    Mutation(
        "the fitted momentum is logged and not used",
        "fit",
        "job.outer.momentum = static_cast<float>(outer.momentum);",
        "",
        ("fit",),
        seed=173,  # A round has one member, whose update the default momentum would lengthen 2.5 times.
    ),
    Mutation(
        "the outer step forgets that the inner one is scaled",
        "fit",
        "/ (round.rate_scale * kLeadingGain);",
        "/ kLeadingGain;",
        ("fit",),
        seed=226,
    ),
    Mutation(
        "an integer buffer comes from the last member",
        "buffers",
        "if (member.weight <= heaviest) continue;",
        "",
        ("buffer_value",),
        seed=LATER_SEED,
    ),
    Mutation(
        "a lease is granted and not recorded",
        "leases",
        "dataset.holders.at(account.learner).held.add(granted);",
        "",
        ("lease_once",),
        seed=LATER_SEED,
    ),
    Mutation(
        "a lease outlasts the report that frees it",
        "leases",
        "dataset.holders[account.learner] = {account.incarnation, SampleSpans(request.held), {}};",
        "dataset.holders[account.learner].incarnation = account.incarnation;"
        "dataset.holders[account.learner].held.add(SampleSpans(request.held));",
        ("lease_complete",),
        seed=LATER_SEED,
    ),
    Mutation(
        "control: an equivalent condition",
        "control",
        "if (!has_quorum(round)) return {};",
        "if (has_quorum(round) == false) return {};",
        (),
    ),
    Mutation(
        "control: another word in a log line",
        "control",
        "learner '{}' joined (host {}, pid {})",
        "learner '{}' is here (host {}, pid {})",
        (),
        quick=True,
    ),
]


def compile_command(source: Path, copy: Path) -> tuple[list[str], Path]:
    """With the copy in place of the source, also where that is compiled together with others."""
    for entry in json.loads((BUILD / "compile_commands.json").read_text()):
        unit, own = Path(entry["file"]), copy
        if unit.parent.name == "Unity" and f'"{source}"' in (text := unit.read_text()):
            own = copy.with_name(unit.name)
            own.write_text(text.replace(str(source), str(copy)))
        elif unit != source:
            continue
        words = [str(own) if word == str(unit) else word for word in shlex.split(entry["command"])]
        return words, Path(entry["directory"])
    raise SystemExit(f"mutations: {source} is not compiled in {BUILD}; make test builds it")


def link_command() -> list[str]:
    done = subprocess.run(
        ["ninja", "-C", str(BUILD), "-t", "commands", PROGRAM], capture_output=True, text=True, check=True
    )
    command = done.stdout.strip().splitlines()[-1]
    return shlex.split(re.sub(r"^: && | && :$", "", command))


def build_original() -> None:
    """The program belongs to the tests, which `make setup` leaves out."""
    if not (BUILD / "CMakeCache.txt").exists():
        raise SystemExit(f"mutations: expected a build in {BUILD}, and found none. Run make setup first")
    for words in (["-S", ROOT, "-B", BUILD, "-DDILOCO_BUILD_TESTS=ON"], ["--build", BUILD, "-t", "diloco-simulate"]):
        done = subprocess.run(["cmake", *map(str, words)], capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"mutations: cmake has failed:\n{done.stdout}{done.stderr}")


def build(mutation: Mutation, folder: Path) -> Path:
    """The program with the mutated source in place of the original: an object given by name comes before archives."""
    source = CSRC / mutation.source
    text = source.read_text()
    copy, made, program = folder / source.name, folder / "mutated.o", folder / "diloco-simulate"
    copy.write_text(text.replace(mutation.old, mutation.new))
    words, directory = compile_command(source, copy)
    words[words.index("-o") + 1] = str(made)
    subprocess.run([*words, "-Wno-error", "-Og"], cwd=directory, check=True, capture_output=True)
    words = link_command()
    words[words.index("-o") + 1] = str(program)
    at = next(i for i, word in enumerate(words) if word.endswith(".a"))
    subprocess.run([*words[:at], str(made), *words[at:]], cwd=BUILD, check=True, capture_output=True)
    return program


def run(program: Path, folder: Path, seed: int) -> tuple[int, list[dict[str, object]]]:
    report = folder / "report.json"
    command = [str(program), "--events", str(EVENTS), "--seed", str(seed), "--mode", "small", "--json", str(report)]
    status = subprocess.run(command, capture_output=True, timeout=LIMIT_S).returncode
    return status, json.loads(report.read_text())["violations"] if status in (0, 1) else []


def judge(mutation: Mutation) -> Result:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        try:
            status, violations = run(build(mutation, folder), folder, mutation.seed)
        except subprocess.TimeoutExpired:
            return Result(mutation, "", 0, f"ran for more than {LIMIT_S} s")
        except subprocess.CalledProcessError as error:
            return Result(mutation, "", 0, f"does not build:\n{error.stderr.decode(errors='replace')}")
    named = [one for one in violations if one["invariant"] in mutation.caught_by]
    first = (named or violations or [{"invariant": "", "event": 0}])[0]
    result = Result(mutation, str(first["invariant"]), int(str(first["event"])), "")
    if status not in (0, 1):
        result.problem = f"ended with status {status}"
    elif not mutation.caught_by and violations:
        result.problem = "a control was caught"
    elif mutation.caught_by and not violations:
        result.problem = "survived"
    elif mutation.caught_by and result.invariant not in mutation.caught_by:
        result.problem = f"caught by {result.invariant}, expected {' or '.join(mutation.caught_by)}"
    return result


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="tools/mutations.py", description="shows that the invariants can fail")
    parser.add_argument("name", nargs="*", help="words of a mutation's name; default: all")
    parser.add_argument("--quick", action="store_true", help="five mutations and a control")
    options = parser.parse_args(argv)
    chosen = [m for m in MUTATIONS if m.quick or not options.quick]
    chosen = [m for m in chosen if not options.name or any(word in m.name for word in options.name)]
    if not chosen:
        parser.error("no mutation has such a name")
    build_original()
    began = time.monotonic()
    results = []
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for result in pool.map(judge, chosen):
            results.append(result)
            said = result.problem or (f"caught by {result.invariant}" if result.invariant else "survived, as it must")
            print(f"{result.mutation.kind:12} {result.mutation.name:60} {said}, event {result.event}", flush=True)
    bad = [result for result in results if result.problem]
    print(f"mutations: {len(results) - len(bad)} of {len(results)} as expected, {time.monotonic() - began:.0f} s")
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
