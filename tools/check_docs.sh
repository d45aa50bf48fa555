#!/usr/bin/env bash
# `make docs`: builds the manual in build/site. A broken link or anchor, or a page that mkdocs.yml lacks, is an error.
# The generated pages are in the repository, so this needs neither torch nor a build.
set -euo pipefail
cd "$(dirname "$0")/.."
generator=(mkdocs==1.6.1 markdown==3.11.4 pymdown-extensions==14.0.1)
stamp=.venv/diloco-docs.stamp

[ -x .venv/bin/python ] || "${PYTHON:-python3}" -m venv .venv
if [ "${generator[*]}" != "$(cat $stamp 2>/dev/null)" ]; then
  .venv/bin/python -m pip install -qq --disable-pip-version-check "${generator[@]}"
  echo "${generator[*]}" > $stamp
fi
.venv/bin/python -m mkdocs build
echo "docs: open build/site/index.html"
