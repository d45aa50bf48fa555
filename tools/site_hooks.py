"""MkDocs hook that roots the site at the repository, so that pages can link to the README and the examples."""

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parent.parent
PUBLISHED = (
    "*.md",
    "LICENSE",
    "benchmarks/peers/by_hand.py",
    "docs/**/*.*",
    "examples/**/*.py",
    "examples/**/*.sh",
    "examples/**/*.yaml",
    "tests/released/README.md",
)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    of_the_theme = [file for file in files if file.src_dir != config.docs_dir]
    paths = sorted(path.relative_to(ROOT) for pattern in PUBLISHED for path in ROOT.glob(pattern))
    ours = [File(str(path), str(ROOT), config.site_dir, config.use_directory_urls) for path in paths]
    return Files([*of_the_theme, *ours])
