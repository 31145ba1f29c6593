"""The project's Markdown pages, for tests that check them."""

import re
import textwrap

from support.servers import HERE

PAGES = [
    path.relative_to(HERE).as_posix()
    for pattern in ("*.md", "tools/**/*.md", "docs/**/*.md")
    for path in sorted(HERE.glob(pattern))
]
CODE_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


def read(page: str) -> str:
    """Return the text of a page, given its path in the repository."""
    return (HERE / page).read_text("utf-8")


def code_blocks(page: str, language: str, containing: str = "") -> list[str]:
    """Return the page's code blocks in this language that contain a text. There must be some."""
    blocks = [
        textwrap.dedent(code)
        for name, code in CODE_BLOCK.findall(read(page))
        if name == language and containing in code
    ]
    assert blocks, f"{page} has no {language} block with {containing!r}"
    return blocks
