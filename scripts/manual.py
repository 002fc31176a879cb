#!/usr/bin/env python3
"""Completes the manual for mdBook, and checks the links of the built site.

    scripts/manual.py               the preprocessor that book.toml names
    scripts/manual.py check SITE    exits with 1 if a link or an anchor leads nowhere

The pages link to each other as files of the repository. The preprocessor adds the top-level documents and the decision
records to the pages of docs/SUMMARY.md. The site contains no source code, so a link to it becomes the file's path.
"""

import json
import posixpath
import re
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[1]
FRONT_PAGE = "README.md"
DEVELOPER_PAGES = ["ARCHITECTURE.md", "CONTRIBUTING.md", "STYLE.md"]
DECISIONS = "docs/decisions"
SUMMARY = "docs/SUMMARY.md"
# Code is matched first, so that links inside it are left alone.
CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|\[(?P<text>(?:`[^`]*`|[^][`])*)\]\((?P<target>[^)\s]+)\)", re.DOTALL)


def site_path(source: str) -> str | None:
    """Returns the place of a file of the repository in the site, or None if the site omits it."""
    if source in (FRONT_PAGE, SUMMARY):
        return "index.md"
    if source == DECISIONS:
        return "decisions/index.md"
    if source.startswith("docs/") or source in DEVELOPER_PAGES:
        return source.removeprefix("docs/")
    return None


def rewrite_links(source: str, content: str) -> str:
    def rewrite(match: re.Match) -> str:
        link = urlsplit(match["target"] or "")
        if link.scheme or not link.path:
            return match[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), link.path))
        if not (ROOT / target).exists():
            sys.exit(f"{source}: the link leads nowhere: {match['target']}")
        if (place := site_path(target)) is None:
            return f"{match['text']} (`{target}`)"
        relative = posixpath.relpath(place, posixpath.dirname(site_path(source)) or ".")
        return f"[{match['text']}]({relative}{'#' if link.fragment else ''}{link.fragment})"

    return CODE_OR_LINK.sub(rewrite, content)


def title(content: str) -> str:
    return content.partition("\n")[0].removeprefix("# ")


def chapter(source: str, content: str | None = None, children: list | None = None) -> dict:
    content = content or rewrite_links(source, (ROOT / source).read_text())
    return {
        "Chapter": {
            "name": title(content),
            "content": content,
            "number": None,
            "sub_items": children or [],
            "path": site_path(source),
            "source_path": None,
            "parent_names": [],
        }
    }


def decision_records() -> dict:
    records = [chapter(f"{DECISIONS}/{file.name}") for file in sorted((ROOT / DECISIONS).glob("*.md"))]
    lines = ["# Design decisions\n"]
    for number, item in enumerate(records, 1):
        record = item["Chapter"]
        # The table of contents nests chapters by their numbers, which it does not show.
        record["number"] = [1, number]
        lines.append(f"* [{record['name']}]({posixpath.basename(record['path'])})")
    return chapter(DECISIONS, "\n".join(lines), records)


def complete(book: dict) -> None:
    items = book["items"]
    unlisted = {f"docs/{file.name}" for file in (ROOT / "docs").glob("*.md")} - {SUMMARY}
    pending = list(items)
    while pending:
        item = pending.pop()
        if "Chapter" in item:
            page = item["Chapter"]
            source = f"docs/{page['path']}"
            page["content"] = rewrite_links(source, page["content"])
            unlisted.discard(source)
            pending += page["sub_items"]
    if unlisted:
        sys.exit(f"{SUMMARY} does not list {', '.join(sorted(unlisted))}")
    items[:] = [chapter(FRONT_PAGE), *items, *map(chapter, DEVELOPER_PAGES), decision_records()]


class Page(HTMLParser):
    """The anchors and the links of an HTML file."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attributes if name == "id" and value)
        self.links.update(value for name, value in attributes if name in ("href", "src") and value and tag != "base")


def broken_links(site: Path) -> list[str]:
    pages = {file: Page(file) for file in sorted(site.rglob("*.html"))}
    problems = [] if pages else [f"{site} contains no pages"]
    for file, page in pages.items():
        for text in sorted(page.links):
            link = urlsplit(text)
            if link.scheme:
                continue
            target = (file.parent / unquote(link.path)).resolve() if link.path else file
            anchors = pages[target].anchors if target in pages else set()
            if not target.exists() or (link.fragment and unquote(link.fragment) not in anchors):
                problems.append(f"{file.relative_to(site)}: the link leads nowhere: {text}")
    return problems


def main() -> None:
    match sys.argv[1:]:
        case []:
            _, book = json.load(sys.stdin)
            complete(book)
            json.dump(book, sys.stdout)
        case ["supports", _]:
            pass
        case ["check", site]:
            sys.exit("\n".join(broken_links(Path(site).resolve())) or None)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
