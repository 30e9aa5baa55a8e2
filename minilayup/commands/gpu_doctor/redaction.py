"""Removal of personal data and secrets from text that is meant to be published."""

import getpass
import os
import re
import socket
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch.utils._pytree import tree_map_only

SECRET_NAME = re.compile("TOKEN|SECRET|PASSW|KEY|CREDENTIAL|AUTH|PROXY", re.IGNORECASE)
MIN_SECRET_LENGTH = 6  # Shorter values are switches, such as TOKENIZERS_PARALLELISM=false.
# Accounts and hosts that identify nobody, and whose names are also words of the report.
GENERIC_NAMES = {"", "root", "user", "localhost", "gpu", "cuda", "nvidia", "torch", "python", "minilayup"}


def redact(content: Any) -> Any:
    """Replace this user's names, directories and secrets in all strings of a JSON-like value."""
    rules = _list_rules()

    def apply_rules(text: str) -> str:
        for pattern, replacement in rules:
            text = re.sub(pattern, replacement, text)
        return text

    return tree_map_only(str, apply_rules, content)


def _list_rules() -> list[tuple[str, str]]:
    """Return regular expressions with their replacements, in the order in which they apply."""
    secrets = [value for name, value in os.environ.items() if SECRET_NAME.search(name)]
    folders = {
        **dict.fromkeys(filter(os.path.isabs, sys.path), "<path>"),
        str(Path(__file__).parents[3]): "<path>",
        sys.prefix: "<python>",
        os.getcwd(): "<cwd>",
        tempfile.gettempdir(): "<tmp>",
        os.path.realpath(os.path.expanduser("~")): "~",
        os.path.expanduser("~"): "~",
    }
    host = socket.gethostname()
    names = {host: "<host>", host.partition(".")[0]: "<host>"}
    with suppress(KeyError, OSError, ImportError):  # A container's user may have no name.
        names[getpass.getuser()] = "<user>"

    rules = [
        (re.escape(secret), "<secret>")
        for secret in sorted(secrets, key=len, reverse=True)
        if len(secret) >= MIN_SECRET_LENGTH
    ]
    for folder in sorted(folders, key=len, reverse=True):
        if Path(folder).name:  # Not the root directory.
            rules.append((rf"(?<![\w>]){re.escape(folder)}(?!\w)", folders[folder]))
    for name in sorted(names.keys() - GENERIC_NAMES, key=len, reverse=True):
        rules.append((rf"(?<![A-Za-z0-9]){re.escape(name)}(?![A-Za-z0-9])", names[name]))
    return [*rules, (r"\b(GPU|MIG)-[0-9a-f]{8}[0-9a-f-]*", r"\1-<uuid>")]
