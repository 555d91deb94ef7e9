"""Bundles the dashboard into one document, because on a busy machine ten requests take longer than the rendering.

The modules in `files/` are concatenated in dependency order and share one scope. A top-level name that two of them
declare is a syntax error, which fails every browser test.
"""

import base64
import re
from graphlib import TopologicalSorter
from hashlib import sha256
from importlib.resources import files

SOURCE_NAME = re.compile(r"\w+\.(html|css|js)")  # skips the temp files of editors and file managers
IMPORT = re.compile(r'^import \{[\w, ]*\} from "\./(\w+\.js)";\n', re.MULTILINE)
STYLE, SCRIPT = '<link rel="stylesheet" href="page.css">', '<script type="module" src="page.js"></script>'
NONCE_TAG = '<meta name="life" content="{}">'


def document(run_nonce: str) -> tuple[bytes, str]:
    """Return the HTML, and a content security policy that allows only its own style and script.

    `run_nonce` is not secret: every 401 response includes it. Embedding it saves a round trip.
    """
    ours = (file for file in (files("node.agent.dashboard") / "files").iterdir() if SOURCE_NAME.fullmatch(file.name))
    texts = {file.name: file.read_text("utf-8") for file in ours}
    imports = {name: IMPORT.findall(text) for name, text in texts.items() if name.endswith(".js")}
    script = "".join(IMPORT.sub("", texts[name]) for name in TopologicalSorter(imports).static_order())
    html = (
        texts["index.html"]
        .replace(NONCE_TAG.format(""), NONCE_TAG.format(run_nonce))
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
