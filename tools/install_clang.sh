#!/usr/bin/env bash
# Installs clang 19 on a Debian system, for the sanitizers and the fuzzers.
set -euo pipefail
packages=(clang-19 libclang-rt-19-dev llvm-19)  # The last one names the functions in a stack trace.
if ! command -v dpkg >/dev/null || dpkg -s "${packages[@]}" >/dev/null 2>&1; then exit 0; fi
if [ "$(id -u)" -ne 0 ]; then
  echo "clang 19 is missing; run this as root: apt-get update && apt-get install -y ${packages[*]}" >&2
  exit 2
fi
echo "installing ${packages[*]}"
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${packages[@]}" >/dev/null
