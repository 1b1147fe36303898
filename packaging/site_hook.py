"""The hook by which MkDocs adds the redirects to the site. mkdocs.yml names it."""

from __future__ import annotations

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

from redirects import redirects


def on_files(files: Files, config: MkDocsConfig) -> Files:
    for path, text in redirects().items():
        unlisted = InclusionLevel.NOT_IN_NAV
        files.append(File.generated(config, path, content=text, inclusion=unlisted))
    return files
