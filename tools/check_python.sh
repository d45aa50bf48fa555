#!/usr/bin/env bash
# `tools/check_python.sh VERSION` builds the last commit for another Python, such as 3.13, in build/python-VERSION.
# It runs the quick Python tests there, and those of unchanged scripts, which depend on the interpreter's insides.
#   PYTHON   that interpreter. The default is pythonVERSION if it works, and otherwise one from conda-forge, which needs micromamba.
#            Unless it has torch, the set-up downloads that, which may be several GB.
set -euo pipefail
cd "$(dirname "$0")/.."
version=${1:?expected a version of Python such as 3.13}
work=$PWD/build/python-$version
unset DILOCO_BUILD_DIR PYTHONPATH PYTHONDONTWRITEBYTECODE
export PYTHON=${PYTHON:-python$version}

rm -rf "$work"
git clone -q . "$work/clone"
if ! "$PYTHON" -c "import sys; sys.exit(not sys.version.startswith('$version.'))" 2>/dev/null; then
  command -v micromamba >/dev/null || { echo "check_python: expected Python $version in \$PYTHON, or micromamba" >&2; exit 2; }
  micromamba create -q -y -p "$work/env" -c conda-forge "python=$version"
  PYTHON=$work/env/bin/python
fi
cd "$work/clone"
tools/setup.sh test
mapfile -t selection < <(.venv/bin/python tools/suites.py quick pytest test_restarted_loops test_unchanged_parts)
.venv/bin/python -m pytest -q -n $((2 * $(nproc))) --dist loadfile --no-loadscope-reorder "${selection[@]}"
.venv/bin/python -m pytest -q -m 'not slow' -k two_learners_leave tests/python/integrations/test_unchanged_scripts.py
echo "Python $version: passed"
rm -rf "$work"
