#!/usr/bin/env bash
# `make test`: C++ tests by ctest, then Python tests by pytest; both totals; fails on zero tests. Arguments go to pytest.
set -uo pipefail
cd "$(dirname "$0")/.."
tools/setup.sh test || exit 1
unset PYTHONDONTWRITEBYTECODE  # hundreds of processes would compile the same modules
python=.venv/bin/python
build=${DILOCO_BUILD_DIR:-build/$($python -c 'import sys; print(sys.implementation.cache_tag)')}

grep -qx DILOCO_BUILD_TESTS:BOOL=ON "$build/CMakeCache.txt" || cmake -S . -B "$build" -DDILOCO_BUILD_TESTS=ON >/dev/null || exit 1
cmake --build "$build" --parallel "$(nproc)" || exit 1
rm -f "$build/ctest.xml" "$build/pytest.xml"
# The tests of the shells mostly wait for timeouts, so two run on each core.
CTEST_PARALLEL_LEVEL=$((2 * $(nproc))) tools/ctest.sh "$build" --output-junit "$PWD/$build/ctest.xml"
cpp=$?
# Each worker takes a file at a time, the slowest first. There are two for each core, since many tests wait for
# timeouts. A test whose threads hang outlives its own limit: then pytest prints the stack of each and ends.
timeout --signal=ABRT --kill-after=30 2400 $python -m pytest -q -n $((2 * $(nproc))) --dist loadfile --no-loadscope-reorder \
  --junitxml "$build/pytest.xml" "$@"
py=$?
$python tools/test_totals.py "C++=$build/ctest.xml" "Python=$build/pytest.xml" || exit 1
exit $((cpp != 0 || py != 0))
