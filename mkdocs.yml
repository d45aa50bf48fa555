# `make docs` builds the site. Pages keep their paths in the repository, so links work in both places (tools/site_hooks.py).
site_name: diloco
site_dir: build/site
strict: true
use_directory_urls: false
hooks: [tools/site_hooks.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: readthedocs
  highlightjs: false

markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

plugins:
  - search

not_in_nav: |
  /tests/released/README.md

nav:
  - Overview: README.md
  - docs/tutorial.md
  - Contents: docs/README.md
  - Guides:
      - docs/guides/install.md
      - docs/guides/trainer.md
      - docs/guides/training.md
      - docs/guides/recipes.md
      - docs/guides/data.md
      - docs/guides/islands.md
      - docs/guides/operate.md
      - docs/guides/sites.md
      - docs/guides/clusters.md
      - docs/guides/stages.md
      - docs/guides/recovery.md
      - docs/guides/sizing.md
  - Reference:
      - docs/reference/troubleshooting.md
      - Command line: docs/reference/cli.md
      - Python API: docs/reference/python.md
      - Settings: docs/reference/settings.md
      - docs/reference/stacks.md
      - docs/reference/unchanged.md
      - docs/reference/frameworks.md
      - docs/reference/learners.md
      - docs/reference/optimizers.md
      - docs/reference/datasets.md
      - docs/reference/launcher.md
      - docs/reference/sites.md
      - docs/reference/gpus.md
      - docs/reference/forecast.md
      - docs/reference/memory.md
      - docs/reference/by-hand.md
      - docs/reference/status.md
      - docs/reference/timeouts.md
      - docs/reference/rounds.md
      - docs/reference/faults.md
      - docs/reference/files.md
      - docs/reference/protocol.md
      - docs/reference/compatibility.md
      - docs/reference/glossary.md
      - SECURITY.md
      - CHANGELOG.md
  - Design:
      - docs/design/algorithm.md
      - docs/design/rule.md
      - docs/design/failures.md
      - docs/design/compression.md
      - docs/design/comparison.md
  - Results:
      - docs/results/quality.md
      - docs/results/speed.md
      - docs/results/gpu.md
  - The papers' experiments:
      - docs/results/lab.md
  - Contributors:
      - CONTRIBUTING.md
      - docs/dev/architecture.md
      - docs/dev/decisions.md
      - docs/dev/testing.md
      - docs/dev/invariants.md
      - Guarantees: docs/dev/guarantees.md
