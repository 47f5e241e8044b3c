"""Gives the documentation site the layout of the repository.

The top-level documents are at the top of the site, and all others are below docs/. So a relative link that works on
GitHub also works on the site, and no link is rewritten.
"""

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

_ROOT = Path(__file__).parents[1]
_TOP_LEVEL = ("README.md", "SECURITY.md", "CHANGELOG.md", "CONTRIBUTING.md", "LICENSE", "constraints.txt")
"""The files outside docs/ that a page may link to."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Move the files of docs/ one level down, and add the top-level files."""
    of_docs = [file for file in files if file.src_dir == config.docs_dir]
    for file in of_docs:
        files.remove(file)
    for path in (*_TOP_LEVEL, *(f"docs/{file.src_uri}" for file in of_docs if "__pycache__" not in file.src_uri)):
        files.append(File(path, str(_ROOT), config.site_dir, config.use_directory_urls))
    return files
