#!/usr/bin/env bash
# clang-format and clang-tidy on all C++ files but those of tools/unlinted_cpp.txt, which predate both tools.
# `tools/lint_cpp.sh --fix` formats them instead. It needs the build of `make test`.
set -euo pipefail
cd "$(dirname "$0")/.."
bin=.venv/bin
build=${DILOCO_BUILD_DIR:-build/$($bin/python -c 'import sys; print(sys.implementation.cache_tag)')}
$bin/python -m pip install -q --disable-pip-version-check 'clang-format==19.1.*' 'clang-tidy==22.1.*'

mapfile -t files < <(git ls-files '*.cpp' '*.h' | grep -vxFf tools/unlinted_cpp.txt)
if [ "${1:-}" = --fix ]; then exec $bin/clang-format -i "${files[@]}"; fi
$bin/clang-format --dry-run --Werror "${files[@]}"

# From version 22 on, clang-tidy runs no checks on library headers. It still has to parse them, so the sources of a folder
# are read as one.
units=$(mktemp -d)
trap 'rm -rf "$units"' EXIT
for file in "${files[@]}"; do
  folder=$(dirname "$file")
  if [[ $file == *.cpp ]]; then echo "#include \"$file\"  // NOLINT(bugprone-suspicious-include)" >>"$units/${folder//\//-}.cpp"; fi
done
torch=$(grep -om1 -- '-isystem [^ ]*/torch/include' "$build/compile_commands.json")
python=$($bin/python -c 'import sysconfig; print(sysconfig.get_path("include"))')
linted=$(printf '%s\n' "${files[@]}" | paste -sd'|')
# shellcheck disable=SC2086
ls -S "$units"/*.cpp | xargs -P "$(nproc)" -I{} \
  $bin/clang-tidy --quiet --config-file=.clang-tidy --header-filter="($linted)\$" {} -- -std=c++20 -I. -Icsrc -Itests/cpp $torch \
  -isystem "$python"
