"""Tests that a line which needs the student's machine affects only the answers that depend on it."""

import sys
from types import SimpleNamespace

import pytest
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

from minilayup.course.grading.conditions import NO_HOST, NO_INPUT
from minilayup.course.grading.shortages import ShortageTracker

NO_COLAB = "No module named 'google"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs cells in an IPython shell, and returns the answer and its shortages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    monkeypatch.setattr(InteractiveShell, "init_sys_modules", lambda self: None)  # It would replace __main__.
    shell = InteractiveShell(config=Config({"HistoryManager": {"enabled": False}}))
    shell.kernel = SimpleNamespace()
    tracker = ShortageTracker(shell)
    tracker.start()
    monkeypatch.setattr("builtins.input", shell.kernel.raw_input)  # As ipykernel does for each cell.
    monkeypatch.setattr("getpass.getpass", shell.kernel.getpass)

    def run(*cells):
        for cell in cells:
            shell.run_cell(cell)
        return shell.user_ns.get("answer_00_1"), tracker.list_shortages("answer_00_1")

    return run


@pytest.mark.parametrize(
    "lines",
    [
        "from google.colab import drive\ndrive.mount('/content/drive')",
        "from google.colab import files\nuploaded = files.upload()\nfor name in uploaded:\n    print(name)",
        "from google.colab import userdata\nimport os\nos.environ['TOKEN'] = userdata.get('TOKEN')",
        "import os\nos.chdir('/content/drive/MyDrive/course')",
        "import os\nos.chdir('/content')\nnumber = len(os.sep)",
        "%cd /content/drive/MyDrive/course",
        "%load_ext google.colab.data_table",
        "%tensorflow_version 2.x",
        "import torch\ntorch.save({}, '/content/drive/MyDrive/model.pt')",
        "try:\n    import google.colab\nexcept ImportError:\n    pass\nelse:\n    1 / 0",
        "import only_the_student_has as plots\nplots.set_theme()",
        "import only_the_student_has, math\nnumber = math.floor(1.5)",
        "from only_the_student_has import *",
        "name = input('Name: ')\nprint(name.split()[0])",
        "age = int(input('Age: '))",
        "while True:\n    try:\n        age = int(input())\n        break\n    except Exception:\n        pass",
        "import sys\nif input('Run? ') != 'y':\n    sys.exit()",
        "import os\nassert os.path.isdir('/content/drive/MyDrive')",
        "import torch\nassert torch.cuda.device_count() > 64",
        "import subprocess\nraise subprocess.CalledProcessError(1, ['pip', 'install', 'seaborn'])",
        "name = ''\nwhile not name:\n    name = input()",
        "from getpass import getpass\ntoken = getpass()",
        "name = input()\nfor name in 'ab':\n    number = 1",
        "number = input()\nnumber = 1",
    ],
)
def test_answer_that_does_not_depend_on_the_lines_is_unaffected(run, lines):
    answer = "def double(name):\n    return 2 * name\nanswer_00_1 = double(number)"
    assert run("number = 1", f"{lines}\n{answer}") == (2, [])


@pytest.mark.parametrize(
    ("cells", "shortage"),
    [
        (["answer_00_1 = float(input())"], NO_INPUT),
        (["text = input()", "number = len(text)", "answer_00_1 = number"], NO_INPUT),
        (["answer_00_1 = 1\nif input() == 'y':\n    answer_00_1 = 2"], NO_INPUT),
        (["def answer_00_1():\n    return number", "number = int(input())"], NO_INPUT),
        (["values = []\nvalues.append(input())\nanswer_00_1 = len(values[0])"], NO_INPUT),
        (["answer_00_1 = {}\nalias = answer_00_1\nalias['a'] = input()"], NO_INPUT),
        (["def ask():\n    global number\n    number = input()\nask()\nanswer_00_1 = number"], NO_INPUT),
        (["number = int(input())\nif False:\n    number = 1\nanswer_00_1 = number"], NO_INPUT),
        (["number = input()\nnumber += 'a'\nanswer_00_1 = number"], NO_INPUT),
        (["import random\nrandom.seed(int(input()))\nanswer_00_1 = random.random()"], NO_INPUT),
        (["number = int(input())", "%%time\nanswer_00_1 = number"], NO_INPUT),
        (["check = print\ncheck('00.1', float(input()))"], NO_INPUT),
        (["from google.colab import files\nanswer_00_1 = len(files.upload())"], NO_COLAB),
        (["class Config: pass\nConfig.percent = input()\nanswer_00_1 = Config.percent"], NO_INPUT),
        (["from google.colab import drive\ndrive.mount('drive')", "[][0]\nanswer_00_1 = 1"], NO_COLAB),
        (["path = [][0] + '/content/drive'\nanswer_00_1 = len(path)"], NO_HOST),
        (["import absent", "class answer_00_1:\n    def step(self):\n        return absent.x"], "'absent'"),
        (["from absent import *\nanswer_00_1 = anything"], "'absent'"),
        (["%run helper.py", "answer_00_1 = from_helper"], "helper.py"),
        (["data = open('data.txt').read()\nanswer_00_1 = len(data)"], "data.txt"),
    ],
)
def test_answer_that_may_depend_on_a_shortage_names_it(run, cells, shortage):
    (found,) = run(*cells)[1]
    assert shortage in found


@pytest.mark.parametrize("line", ["1 / 0", "typo", "assert False", "raise SystemExit", "from minilayup import gone"])
def test_any_other_error_ends_its_cell(run, line):
    assert run(f"import absent\nanswer_00_1 = 1\n{line}\nanswer_00_1 = 2") == (1, [])


@pytest.mark.parametrize(
    "cell",
    [
        "%%time\nMOUNT\nanswer_00_1 = 1",
        "if __name__ == '__main__':\n    MOUNT\n    answer_00_1 = 1",
        "def main():\n    MOUNT\n    return 1\nanswer_00_1 = main()",
        "from mounts import value as answer_00_1",
    ],
)
def test_colab_lines_inside_a_statement_do_nothing_and_colab_stays_absent(run, monkeypatch, tmp_path, cell):
    mount = "from google.colab import drive; drive.mount('/content/drive')"
    (tmp_path / "mounts.py").write_text(f"{mount}; value = 1")
    monkeypatch.syspath_prepend(tmp_path)
    assert run(cell.replace("MOUNT", mount))[0] == 1
    assert "google.colab" not in sys.modules


def test_later_line_that_only_shows_an_answer_does_not_affect_it(run):
    setup = "import math\nfrom minilayup import course\nlesson = course.open('00')\ncheck = lesson.check"
    answer = "answer_00_1 = math.floor(50)\ncheck('00.1', answer_00_1)"
    assert run(setup, answer, "print(input(), answer_00_1, lesson.number)") == (50, [])


def test_statement_can_await(run):
    assert run("import asyncio\nanswer_00_1 = await asyncio.sleep(0, 5)") == (5, [])
