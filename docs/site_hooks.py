"""MkDocs hooks that build the site from plain Markdown, without front matter or a second list of pages."""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
SECTIONS = {"guides": "Guides", "reference": "Reference", "internals": "For developers", "project": "Project"}
SEARCH_BOOST = {"guides": 3, "internals": 0.3, "project": 0.1}
RELATIVE_LINK = re.compile(r"(?<=\]\()[^)#:\s]+(?=[#)])")


def linked_files(page: Path) -> list[Path]:
    """Returns the targets of a page's relative links, in order."""
    links = RELATIVE_LINK.findall(page.read_text(encoding="utf-8"))
    return [(page.parent / link).resolve() for link in links]


def site_path(source: Path) -> str:
    """Returns a file's path in the site. Files outside docs/ become pages under project/."""
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS).as_posix()
    return f"project/{source.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def project_files() -> list[Path]:
    """Returns the top-level pages, and the other files outside docs/ that a page links to."""
    top_pages = [*ROOT.glob("*.md")]
    linked = {target for page in (*top_pages, *DOCS.rglob("*.md")) for target in linked_files(page)}
    return sorted(path for path in {*top_pages, *linked} if path.is_file() and not path.is_relative_to(DOCS))


def rewrite_links(markdown: str, source: Path) -> str:
    """Converts links between files of the repository to links between pages of the site."""
    folder = Path(site_path(source)).parent

    def rewrite(link: re.Match[str]) -> str:
        target = (source.parent / link[0]).resolve()
        return os.path.relpath(site_path(target), folder)

    return RELATIVE_LINK.sub(rewrite, markdown)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds the project's files, and orders the navigation like the links of index.md."""
    for source in project_files():
        text = source.read_text(encoding="utf-8")
        if source.suffix == ".md":
            content = rewrite_links(text, source)
        else:
            content = f"# {source.relative_to(ROOT)}\n\n````{source.suffix.removeprefix('.')}\n{text}````\n"
        files.append(File.generated(config, site_path(source), content=content))

    sources = [*linked_files(DOCS / "index.md"), *project_files()]
    paths = dict.fromkeys(map(site_path, sources))
    sections = [
        {title: [path for path in paths if path.startswith(f"{folder}/")]}
        for folder, title in SECTIONS.items()
    ]
    config.nav = [{"Home": "index.md"}, *sections, "upgrades.md"]
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Ranks guides first in search results, and adapts a page's Markdown to the site."""
    section = page.file.src_uri.partition("/")[0]
    page.meta["search"] = {"boost": SEARCH_BOOST.get(section, 1)}
    if page.file.src_uri == "index.md":
        page.meta["hide"] = ["navigation"]  # The sidebar has one entry, and the animation needs the width.
    if section == "project":
        return markdown
    return rewrite_links(markdown, DOCS / page.file.src_uri)


def on_page_content(html: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Removes the backslash of an escaped pipe in a table's code, as GitHub does."""
    return re.sub(r"<td.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
