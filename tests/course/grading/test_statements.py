"""Tests that a statement which fails affects only the answers that depend on it."""

import sys
from types import SimpleNamespace

import pytest
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

from minilayup.course.grading import statements
from minilayup.course.grading.conditions import NO_INPUT
from minilayup.course.grading.failures import FailureTracker

NO_COLAB = "No module named 'google"


@pytest.fixture
def failed():
    """Return the list that receives the first line and the error of each failed statement."""
    return []


@pytest.fixture
def run(tmp_path, monkeypatch, failed):
    """Return a function that runs cells in an IPython shell, and returns the answer and its failures."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    monkeypatch.setattr(InteractiveShell, "init_sys_modules", lambda self: None)  # It would replace __main__.
    shell = InteractiveShell(config=Config({"HistoryManager": {"enabled": False}}))
    shell.kernel = SimpleNamespace()
    tracker = FailureTracker(shell, lambda *failure: failed.append(failure))
    tracker.start()
    monkeypatch.setattr("builtins.input", shell.kernel.raw_input)  # As ipykernel does for each cell.
    monkeypatch.setattr("getpass.getpass", shell.kernel.getpass)

    def run(*cells):
        for cell in cells:
            shell.run_cell(cell)
        return shell.user_ns.get("answer_00_1"), tracker.list_failures("answer_00_1")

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
        "%matplotlib only_the_student_has",
        "print(scratch, number)",
        "1 / 0",
        "assert False",
        "raise SystemExit",
        "raise RuntimeError('a device that no list knows')",
        "for k in range(3):\n    with memoryview(b''):\n        log.append(k)",
        "from math import gone, floor\nnumber = floor(1.5)",
        "pip install seaborn",
        "Here's my answer (I think",
        "return 5",
        "for k in range(9)\n    print(k)",
        "Prose.  Then:\n@(lambda f: f())\ndef number():\n    return len('''\\nx''') - 1",
        "some prose\nif False:\n    number = 5\n# A comment\nelse:\n    number = 1",
    ],
)
def test_answer_that_does_not_depend_on_the_lines_is_unaffected(run, lines):
    answer = "def double(name):\n    return 2 * name\nanswer_00_1 = double(number)"
    assert run("number = 1", f"{lines}\n{answer}") == (2, [])


@pytest.mark.parametrize(
    ("cells", "cause"),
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
        (["answer_00_1 = 100 * scratch"], "'scratch'"),
        (["with memoryview(b''):\n    1 / 0\n    answer_00_1 = 1"], "ZeroDivisionError"),
        (["%%notify\nanswer_00_1 = 1"], "UsageError"),
        (["%%time\n1 / 0\nanswer_00_1 = 1"], "ZeroDivisionError"),
        (["def answer_00_1():\n    return new $ syntax"], "SyntaxError: invalid syntax"),
        (["n = 0\ndef set_up():\n    global n\n    n = 1 / 0\nset_up()\nanswer_00_1 = n"], "ZeroDivisionError"),
        (["n = ...", "n = 1 / 0", "answer_00_1 = 2 * n"], "ZeroDivisionError"),
        (["import absent", "class answer_00_1:\n    def step(self):\n        return absent.x"], "'absent'"),
        (["from absent import *\nanswer_00_1 = anything"], "'anything'"),
        (["%run helper.py", "answer_00_1 = from_helper"], "'from_helper'"),
        (["data = open('data.txt').read()\nanswer_00_1 = len(data)"], "data.txt"),
    ],
)
def test_answer_that_may_depend_on_a_failure_names_it_first(run, cells, cause):
    assert cause in run(*cells)[1][0]


def test_answer_has_each_failure_but_not_the_undefined_names_that_follow(run):
    cells = ["values = []\nprint(values, scratch)", "import absent\nvalues.append(absent.x)", "answer_00_1 = values"]
    assert [error.partition(":")[0] for error in run(*cells)[1]] == ["NameError", "ModuleNotFoundError"]


def test_each_failed_statement_is_reported_as_it_was_written(run, failed):
    run("\n\nx = 1\nsome prose\n  on two lines\n%absent 1\nif x:\n    1 / 0")
    assert [statement for statement, _ in failed] == ["some prose", "%absent 1", "if x:"]
    assert failed[0][1] == "SyntaxError: invalid syntax"


def test_undefined_names_that_follow_from_a_failed_statement_are_not_reported(run, failed):
    run("import absent as pd\ntable = pd.read()\nsome prose on scratch", "table.head()\nprint(scratch)")
    assert [statement for statement, _ in failed] == ["import absent as pd", "some prose on scratch", "print(scratch)"]


def test_pasted_text_is_compiled_a_constant_number_of_times(run, monkeypatch):
    compiled = []
    monkeypatch.setattr(statements, "compile", lambda *args: compiled.append(args[0]) or compile(*args), raising=False)
    cell = "step 1 loss 0.5\n" * 50 + "answer_00_1 = sum([\n1,\n2,\n])"
    assert run(cell) == (3, [])
    assert len("".join(compiled)) < 5 * len(cell)


def test_words_of_pasted_text_do_not_depend_on_each_other(run):
    assert run("a text on answer_00_1 and loss", "loss = 1 / 0")[1] == ["SyntaxError: invalid syntax"]


@pytest.mark.parametrize(
    "lines",
    ["n = n.cuda()", "n -= 1 +", "%time n = offset", "from absent import n", "x = [n]\nx[0] -= offset\nn = x[0]"],
)
def test_failed_assignment_leaves_the_earlier_value_and_marks_it(run, lines):
    answer, failures = run("n = 1", f"{lines}\nanswer_00_1 = n")
    assert (answer, len(failures)) == (1, 1)


@pytest.mark.parametrize(
    "cell",
    [
        "n = ...\nanswer_00_1 = 2 * n",
        "answer_00_1 = 2 * ...",
        "def compute():\n    raise NotImplementedError\nanswer_00_1 = compute()",
        "answer_00_1 = ...\nprint(answer_00_1, scratch)",
    ],
)
def test_unfinished_stub_depends_on_no_failure(run, failed, cell):
    assert run(cell, "print('00.1', answer_00_1)") in [(None, []), (..., [])]
    assert failed


def test_interrupt_ends_its_cell(run):
    assert run("answer_00_1 = 1\nraise KeyboardInterrupt\nanswer_00_1 = 2") == (1, [])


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
