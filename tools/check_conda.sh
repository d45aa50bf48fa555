#!/usr/bin/env bash
# Installs the last commit as a user without root would: environment.yml, torch, then pip without flags. It compiles everything
# with another compiler, which is too slow for .ci/run. Run it after a change to environment.yml or to the libraries.
#   CONDA   conda, mamba or micromamba (default: micromamba)
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
conda=${CONDA:-micromamba}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

"$conda" env create -q -y -p "$work/env" -f environment.yml
inside() { "$conda" run -p "$work/env" "$@"; }
cd "$work"
inside python -m pip install -q torch==2.13.0
inside python -m pip install -q "git+file://$root"

for file in "$work"/env/lib/python3.11/site-packages/diloco/{bin/diloco-syncer,_C*.so}; do
  wrong=$(ldd "$file" | grep -E 'lib(zmq|fmt|sodium|xxhash|zstd|stdc\+\+)' | grep -v "$work" || true)
  if [ -n "$wrong" ]; then printf 'conda: %s uses libraries of the system:\n%s\n' "$file" "$wrong"; exit 1; fi
done
cp "$root/examples/ddp_island.py" train.py
inside diloco launch --learners 2 --ranks 2 --out run train.py
[ -s run/model.safetensors ]
echo "conda: built with the libraries of environment.yml, runs"
