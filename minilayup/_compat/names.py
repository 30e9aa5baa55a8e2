"""Names that have been renamed or moved."""

from pathlib import Path

MOVED_NAMES: dict[str, dict[str, str]] = {}
RENAMED_MEMBERS: dict[str, dict[str, dict[str, str]]] = {}

for file in sorted(Path(__file__).with_name("tables").glob("*.txt")):
    for module, old, new in (line.split() for line in file.read_text().splitlines() if line.strip()):
        if "." in old:
            cls, member = old.split(".")
            RENAMED_MEMBERS.setdefault(module, {}).setdefault(cls, {})[member] = new
        else:
            MOVED_NAMES.setdefault(module, {})[old] = new
