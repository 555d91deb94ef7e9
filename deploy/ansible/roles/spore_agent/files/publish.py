"""Publishes the inventory's hosts file on an issuer, so that it also reaches the nodes that Ansible does not manage.

The argument is the request of tasks/publish.yml, and standard input is the file in base64. Like preflight.py, this
script runs on the host's own Python.
"""

import base64
import json
import subprocess
import sys

NOTE = "Ansible"


def config(request, *words, content=b""):
    """Return the result of `spore config`, or exit with its error. It has a result even if a node lags behind."""
    command = [request["prefix"] + "/current/bin/spore", "config", *words, "--json", "--dir", request["dir"]]
    done = subprocess.run(command, input=content, stdout=subprocess.PIPE, check=False)
    result = json.loads(done.stdout or "{}")
    if not result or "error" in result or result.get("lost"):
        sys.exit(1)
    return result


def publish(request, content):
    """Return whether a new version was published, the warnings, and those about deleted or stranded files."""
    before = config(request, "show")
    is_new = before["text"] != content.decode("utf-8-sig")
    if is_new and request["keep_settings"]:
        return {"changed": False, "warnings": ["The inventory's hosts file is not in force; site.yml installs it."]}
    if request.get("check_mode"):
        return {"changed": False, "warnings": [], "effects": effects(config(request, "diff", "-", content=content))}
    result = config(request, "apply", "-", "--note", NOTE, content=content)
    warnings = effects(result)
    replaced = before["published"]
    if is_new and replaced and replaced["note"] != NOTE:
        warnings.append(
            f"The inventory's hosts file replaces a change that was made on {replaced['issuer']}: {replaced['note']}. "
            "To keep such changes, make them in the inventory too; `spore config history` lists them."
        )
    behind = sorted(set(result["waiting"]) - set(request["managed"]))
    if behind:
        warnings.append(f"The hosts file is not in force on {', '.join(behind)}; `spore status` there says why.")
    return {"changed": result["changed"], "warnings": warnings, "effects": effects(result)}


def effects(result):
    """Return the messages about existing files."""
    return [effect["message"] + "." for effect in result["effects"]]


if __name__ == "__main__":
    json.dump(publish(json.loads(sys.argv[1]), base64.b64decode(sys.stdin.read())), sys.stdout)
