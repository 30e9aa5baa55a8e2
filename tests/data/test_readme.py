"""data/README.md lists every stored file and the script that writes it."""

import re
from pathlib import Path

from minilayup.data.datasets import SHAKESPEARE_FILE

ROOT = Path(__file__).parents[2]
DATA = ROOT / "data"
README = (DATA / "README.md").read_text(encoding="utf-8")


def test_every_stored_file_is_listed():
    patterns = re.findall(r"`([\w*./]+)`", README)
    files = [path for path in [*DATA.glob("[!.]*"), *DATA.glob("results/[!.]*")] if path.is_file()]
    downloads = [*DATA.glob("*.tar.gz"), DATA / SHAKESPEARE_FILE]  # download=True saves them here by default.
    files = [path for path in files if path not in downloads]
    assert [path.name for path in files if not any(map(path.match, patterns))] == ["README.md"]


def test_every_listed_result_exists():
    patterns = re.findall(r"`([\w*]+\.(?:json|csv|md|svg))`", README)
    assert patterns
    assert [pattern for pattern in patterns if not any(DATA.glob(f"results/{pattern}"))] == []


def test_every_named_script_exists():
    scripts = re.findall(r"[\w/]+\.py\b", README)
    scripts += [f"bench/lessons/lesson_{number}.py" for number in re.findall(r"lesson(\d+)\.json", README)]
    assert scripts
    assert [script for script in scripts if not (ROOT / script).is_file()] == []
