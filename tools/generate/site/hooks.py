"""MkDocs hooks that adapt the guides, which are written to be read in the repository."""

import logging
import pathlib
import re

from mkdocs.structure.files import File
from mkdocs.utils import get_relative_url

ROOT = pathlib.Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
REPOSITORY = "https://github.com/rxvision/rxvision/blob/main/"
MERMAID = "assets/mermaid.min.js"

log = logging.getLogger("mkdocs.hooks")


def on_config(config):
    """Takes the navigation from the headings and tables of the index."""
    config.nav = [{"Home": "README.md"}]
    for section in (DOCS / "README.md").read_text().split("\n## ")[1:]:
        links = re.findall(r"^\| \[(.+?)\]\((.+?)\)", section, re.MULTILINE)
        config.nav.append({section.partition("\n")[0]: [{title: path} for title, path in links]})


def on_files(files, config):
    files.append(File.generated(config, MERMAID, abs_src_path=str(ROOT / "out/tools/site/mermaid.min.js")))


def on_page_markdown(markdown, page, **_):
    """Points links that leave docs/ to the repository."""

    def rewrite(link):
        target = (DOCS / page.file.src_uri).parent.joinpath(link[1]).resolve()
        if target.is_relative_to(DOCS):
            return link[0]
        if not target.exists():
            log.warning("%s links to %s, which does not exist", page.file.src_uri, link[1])
        return "](" + REPOSITORY + target.relative_to(ROOT).as_posix()

    return re.sub(r"\]\((\.\./[^)#\s]*)", rewrite, markdown)


def on_page_content(html, page, **_):
    """Loads our copy of Mermaid on pages with a diagram. Otherwise the theme would fetch it from a CDN."""
    if 'class="mermaid"' not in html:
        return html
    return html + f'<script src="{get_relative_url(MERMAID, page.url)}"></script>'
