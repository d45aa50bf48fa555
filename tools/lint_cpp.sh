#!/usr/bin/env bash
# clang-format and clang-tidy on all C++ files but those of tools/unlinted_cpp.txt, which predate both tools.
# `tools/lint_cpp.sh --fix` formats them instead. It needs the build of `make test`.
set -euo pipefail
cd "$(dirname "$0")/.."
bin=.venv/bin
build=${DILOCO_BUILD_DIR:-build/$($bin/python -c 'import sys; print(sys.implementation.cache_tag)')}
$bin/python -m pip install -q --disable-pip-version-check 'clang-format==19.1.*' 'clang-tidy==19.1.*'

mapfile -t files < <(git ls-files '*.cpp' '*.h' | grep -vxFf tools/unlinted_cpp.txt)
if [ "${1:-}" = --fix ]; then exec $bin/clang-format -i "${files[@]}"; fi
$bin/clang-format --dry-run --Werror "${files[@]}"

# Most sources are compiled in groups, so compile_commands.json has no entry for them.
torch=$(grep -om1 -- '-isystem [^ ]*/torch/include' "$build/compile_commands.json")
headers=$(printf '%s\n' "${files[@]}" | sed -n 's|^csrc/\(.*\.h\)$|\1|p' | paste -sd'|')
# shellcheck disable=SC2086
printf '%s\n' "${files[@]}" | grep '\.cpp$' | xargs -P "$(nproc)" -I{} \
  $bin/clang-tidy --quiet --header-filter="($headers)\$" {} -- -std=c++20 -Icsrc -Itests/cpp $torch
