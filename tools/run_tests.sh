#!/usr/bin/env bash
# `tools/run_tests.sh quick|rest|slow|all`: that suite's C++ tests by ctest, then its Python tests by pytest; both totals; fails on zero
# tests. Further arguments go to pytest.
set -uo pipefail
cd "$(dirname "$0")/.."
suite=${1:?expected quick, rest, slow or all}
shift
if [ "$suite" = quick ]; then tools/setup.sh; else tools/setup.sh test; fi || exit 1
unset PYTHONDONTWRITEBYTECODE  # hundreds of processes would compile the same modules
python=.venv/bin/python
build=${DILOCO_BUILD_DIR:-build/$($python -c 'import sys; print(sys.implementation.cache_tag)')}
for runner in ctest pytest; do $python tools/suites.py "$suite" $runner >"$build/$runner.arguments" || exit 1; done
mapfile -t for_ctest <"$build/ctest.arguments"
mapfile -t for_pytest <"$build/pytest.arguments"

grep -qx DILOCO_BUILD_TESTS:BOOL=ON "$build/CMakeCache.txt" || cmake -S . -B "$build" -DDILOCO_BUILD_TESTS=ON >/dev/null || exit 1
if [ "$suite" = quick ]; then target=diloco_quick_tests; else target=all; fi
cmake --build "$build" --target $target --parallel "$(nproc)" || exit 1
rm -f "$build/ctest.xml" "$build/pytest.xml"
# The tests of the shells mostly wait for timeouts, so two run on each core.
CTEST_PARALLEL_LEVEL=$((2 * $(nproc))) tools/ctest.sh "$build" --output-junit "$PWD/$build/ctest.xml" "${for_ctest[@]}"
cpp=$?
# Each worker takes a file at a time, the slowest first. There are two for each core, since many tests wait for
# timeouts. At the suite's limit, pytest begins no further test, reports those that have run, and fails. A test whose
# threads hang outlives its own limit: then pytest prints the stack of each and ends.
case $suite in all | slow) limit_s=12800 ;; *) limit_s=3200 ;; esac
timeout --signal=ABRT --kill-after=30 $((limit_s + 180)) $python -m pytest -q -n $((2 * $(nproc))) --dist loadfile --no-loadscope-reorder \
  --session-timeout $limit_s --junitxml "$build/pytest.xml" "${for_pytest[@]}" "$@"
py=$?
$python tools/test_totals.py "C++=$build/ctest.xml" "Python=$build/pytest.xml" || exit 1
exit $((cpp != 0 || py != 0))
