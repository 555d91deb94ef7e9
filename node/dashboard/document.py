"""The page as one document: a browser on a busy machine takes longer to ask for ten files than to draw them.

The modules of `files/` are put one after the other, each after those that it imports. So they share one scope: a name
that two of them declare at their top is an error of syntax, which every test in a browser meets.
"""

from __future__ import annotations

import base64
import re
from graphlib import TopologicalSorter
from hashlib import sha256
from importlib.resources import files

OURS = re.compile(r"\w+\.(html|css|js)")  # not what editors and file managers leave
IMPORT = re.compile(r'^import \{[\w, ]*\} from "\./(\w+\.js)";\n', re.MULTILINE)
STYLE, SCRIPT = '<link rel="stylesheet" href="page.css">', '<script type="module" src="page.js"></script>'
LIFE = '<meta name="life" content="{}">'


def document(life: str) -> tuple[bytes, str]:
    """The HTML, and the content security policy under which its own style and script apply and no others.

    `life` is no secret: every refusal names it. Here it saves a tab that refusal.
    """
    ours = (file for file in (files("node.dashboard") / "files").iterdir() if OURS.fullmatch(file.name))
    texts = {file.name: file.read_text("utf-8") for file in ours}
    imports = {name: IMPORT.findall(text) for name, text in texts.items() if name.endswith(".js")}
    script = "".join(IMPORT.sub("", texts[name]) for name in TopologicalSorter(imports).static_order())
    html = (
        texts["index.html"]
        .replace(LIFE.format(""), LIFE.format(life))
        .replace(STYLE, f"<style>{texts['page.css']}</style>")
        .replace(SCRIPT, f'<script type="module">{script}</script>')
    )
    policy = (
        f"default-src 'none'; script-src {_hash(script)}; style-src {_hash(texts['page.css'])}; img-src data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    )
    return html.encode(), policy


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(sha256(text.encode()).digest()).decode()}'"
