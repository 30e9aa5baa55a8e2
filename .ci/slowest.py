"""List the slowest tests in a folder of pytest's JUnit reports: ``python .ci/slowest.py FOLDER``."""

import sys
from pathlib import Path
from xml.etree import ElementTree

COUNT = 25

tests = [
    (float(case.attrib["time"]), report.stem, f"{case.get('classname')}::{case.get('name')}")
    for report in Path(sys.argv[1]).glob("*.xml")
    for case in ElementTree.parse(report).iter("testcase")
]
for seconds, stage, name in sorted(tests, reverse=True)[:COUNT]:
    print(f"{seconds:6.1f} s  {stage:<13} {name}")
