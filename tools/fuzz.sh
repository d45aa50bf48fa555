#!/usr/bin/env bash
# tools/fuzz.sh SECONDS [NAME ...]: builds the fuzzers of tests/fuzz and gives each so many seconds of CPU time, however
# busy the machine is; without a name, all of them.
#   JOBS   how many run side by side, 0 for all (default: the number of cores)
# Each starts from tests/fuzz/corpus/NAME and from what its earlier runs kept in build/fuzz/corpus/NAME. Logs, inputs that
# failed and the table results.tsv are in build/fuzz. Exit status 0 only if all of them ran and found nothing.
set -euo pipefail
cd "$(dirname "$0")/.."
build=build/fuzz
python=.venv/bin/python

stop() { printf 'fuzz: %s\n' "$*" >&2; exit 2; }

install_missing() {
  [ -x $python ] || stop "there is no $python; run \`make setup\` first"
  tools/install_clang.sh
  [ -d $build/python/atheris ] ||
    $python -m pip --disable-pip-version-check install -q --only-binary :all: --target $build/python 'atheris>=3,<4'
}

# Runs a fuzzer until it has used up its CPU time: libFuzzer's own limit is on the clock. SIGUSR1 ends it in good order.
within_budget() {
  "$@" &
  local pid=$! ticks=$((seconds * $(getconf CLK_TCK))) stat
  trap "kill $pid" INT TERM
  while read -ra stat 2>/dev/null <"/proc/$pid/stat" && ((stat[13] + stat[14] < ticks)); do sleep 0.5; done
  kill -USR1 $pid 2>/dev/null
  wait $pid
}

# Prints one row of the table.
run_one() {
  local name=$1 log=$build/$1.log outcome=passed program=("$build/tests/fuzz/fuzz_$1") TIMEFORMAT='times %R %U %S'
  if [ -f "tests/fuzz/fuzz_$name.py" ]; then program=(env "PYTHONPATH=$build/python" "$python" "tests/fuzz/fuzz_$name.py"); fi
  mkdir -p "$build/corpus/$name"
  { time within_budget "${program[@]}" -max_len=4096 -malloc_limit_mb=64 -timeout=300 -print_funcs=0 \
      -print_final_stats=1 -artifact_prefix="$build/$name-" "$build/corpus/$name" "tests/fuzz/corpus/$name"; } >"$log" 2>&1 ||
    { outcome=failed; tail -n 60 "$log" >&2; }
  awk -v name="$name" -v outcome=$outcome '
    $3 == "cov:" { edges = $4; if ($2 == "INITED") first = $4 }
    $1 == "stat::number_of_executed_units:" { runs = $2 }
    $1 == "times" { wall = $2; cpu = $3 + $4 }
    END { printf "%s\t%s\t%.0f\t%.0f\t%.0f\t%d\t%d\n", name, outcome, wall, cpu, runs, first, edges }' "$log"
}

[[ ${1:-} =~ ^[1-9][0-9]*$ ]] || stop "expected a number of seconds, as in: tools/fuzz.sh 20 [NAME ...]"
seconds=$1
shift
mapfile -t known < <(ls tests/fuzz/corpus)
[ $# -gt 0 ] || set -- "${known[@]}"
for name; do [ -d "tests/fuzz/corpus/$name" ] || stop "no fuzzer '$name'; expected one of: ${known[*]}"; done

install_missing
cmake -S . -B $build -G Ninja -DCMAKE_CXX_COMPILER=clang++-19 -DDILOCO_BUILD_PYTHON=OFF -DDILOCO_BUILD_FUZZERS=ON \
  -DDILOCO_SANITIZE=address >/dev/null
cmake --build $build --parallel "$(nproc)" --target fuzzers

export build python seconds UBSAN_OPTIONS=print_stacktrace=1
export -f run_one within_budget
{
  printf 'name\toutcome\tseconds\tCPU seconds\texecutions\tedges at the start\tedges at the end\n'
  printf '%s\n' "$@" | xargs -P "${JOBS:-$(nproc)}" -n 1 bash -c 'run_one "$1"' fuzz
} | tee $build/results.tsv
[ "$(grep -c $'\tpassed\t' $build/results.tsv)" -eq $# ]
