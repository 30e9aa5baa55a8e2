# minilayup's daily commands. All they need is Python 3.10 or newer: the first one makes its own environment in .venv.
#
#   make race PYTHON=python3.12     PYTHON is the interpreter that .venv is made with
#   make test ARGS="-k hooks -x"    ARGS is handed on

PYTHON ?= python3
ARGS   ?=

VENV := .venv
PY   := $(VENV)/bin/python
export PIP_DISABLE_PIP_VERSION_CHECK := 1

.PHONY: help race lab test test-gpu test-browser test-grading test-hosts soak lint figures site results bench clean environment
.NOTPARALLEL:

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' Makefile

race: $(VENV)/.run ## the methods side by side on real data: a table and report.html
	@echo "Loading PyTorch ..."
	@$(PY) -m minilayup race $(ARGS)

lab: $(VENV)/.lab ## the notebooks, in JupyterLab
	@$(PY) -m minilayup lab $(ARGS)

test: $(VENV)/.dev ## the tests
	@$(PY) -m pytest --numprocesses auto --maxprocesses 4 --dist worksteal $(ARGS)

test-gpu: $(VENV)/.dev ## the tests for GPUs, on two pretended ones; needs g++ (on real ones: pytest tests/gpu)
	@pretended=$$($(PY) tests/pretend_gpu/build.py) \
	  && PYTHONPATH=$$pretended $(PY) -m pytest --numprocesses auto --maxprocesses 4 --dist worksteal -rs tests/gpu $(ARGS)

test-browser: $(VENV)/.browser ## the notebooks in a real JupyterLab; needs Chromium (on Debian: apt install chromium)
	@$(PY) -m pytest -m browser -rs tests/course/browser $(ARGS)

test-grading: $(VENV)/.dev ## the grader, on notebooks of all lessons
	@$(PY) -m pytest -m grading --numprocesses auto --maxprocesses 2 --dist worksteal -rs tests/course/grading $(ARGS)

test-hosts: $(VENV)/.dev ## torchrun on three hosts; needs Linux, root and ip (on Debian: apt install iproute2)
	@$(PY) -m pytest -m hosts -rs tests/runtime/multinode $(ARGS)

soak: $(VENV)/.dev ## runs that start and stop in a row, with random faults: nothing may be left (a few minutes)
	@$(PY) tests/support/soak.py $(ARGS)
	@$(PY) tests/support/soak_ranks.py

lint: $(VENV)/.dev ## style, layout and types
	$(PY) -m ruff check
	$(PY) -m ruff format --check
	$(PY) -m mypy

figures: $(VENV)/.lab ## each lesson's static picture, and the stored numbers in its prose
	@$(PY) bench/figures.py

site: $(VENV)/.run ## the lessons as web pages, in site/: to read and to play with, without a kernel
	@$(PY) -m minilayup course site site $(ARGS)

results: $(VENV)/.lab ## measure again what the lessons say (about an hour)
	@for lesson in bench/lessons/lesson_*.py; do $(PY) $$lesson || exit 1; done

bench: $(VENV)/.run ## the performance figures
	@$(PY) -m minilayup bench $(ARGS)

clean: ## remove what the tools leave behind; the environment stays (rm -r .venv removes it)
	rm -rf build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -path ./$(VENV) -prune -o -type d -name __pycache__ -exec rm -rf {} +

# One stamp for each set of packages, written when its installation is complete and out of date when pyproject.toml
# changes. A larger set contains the smaller ones.
$(VENV)/.run: pyproject.toml
	$(call install,.)
	@touch $(VENV)/.run

$(VENV)/.lab: pyproject.toml
	$(call install,.[lab])
	@touch $(VENV)/.run $(VENV)/.lab

$(VENV)/.dev: pyproject.toml
	$(call install,.[dev])
	@touch $(VENV)/.run $(VENV)/.lab $(VENV)/.dev

$(VENV)/.browser: pyproject.toml
	$(call install,.[browser])
	@touch $(VENV)/.run $(VENV)/.lab $(VENV)/.dev $(VENV)/.browser

# pip takes a package for installed even if it was stopped in the middle of it. So .unfinished stands in the environment
# while pip works, and an environment in which it still stands is made anew.
define install
	@$(whole) || $(MAKE) --no-print-directory environment
	@touch $(VENV)/.unfinished
	@echo "Installing minilayup and what it needs into $(VENV). The first time takes minutes: PyTorch is large."
	@trap 'echo; echo "Interrupted. The same command begins again; what pip has fetched as a whole is kept."; exit 130' INT; \
	  { $(PY) -m pip install -e "$(1)"; echo "ended $$?"; } 2>&1 | tee $(VENV)/pip.log | $(listen) \
	  || { echo; cat $(VENV)/pip.log; echo "The installation failed; pip says why above."; exit 1; }
	@rm $(VENV)/.unfinished
endef

# Of what pip says, a dot for each package, files of 100 MB and more, and the unpacking. Its last line is how it has ended.
define listen
while read -r word rest; do case "$$word $$rest" in \
  "ended "*) exit $$rest ;; \
  "Collecting "*) printf . ;; \
  Downloading*\([0-9][0-9][0-9]*MB\)) file=$${rest##*/}; printf ' %s ' "$${file%%-*} ($${rest##*\(}" ;; \
  "Installing collected"*) printf '\nUnpacking all of it: a minute or two.\n' ;; \
esac; done
endef

# The last thing that making an environment writes is pip's list of its own files.
whole = [ ! -e $(VENV)/.unfinished ] \
  && $(PY) -c "import sys, importlib.metadata as m; sys.exit(not m.files('pip'))" 2>/dev/null

environment:
	@$(PYTHON) -c "import sys; sys.exit(sys.version_info < (3, 10))" 2>/dev/null \
	  || { echo "minilayup needs Python 3.10 or newer, and '$(PYTHON)' is not. Name one: make race PYTHON=python3.12"; exit 1; }
	@$(PYTHON) -c "import venv, ensurepip" 2>/dev/null \
	  || { echo "'$(PYTHON)' has no venv module to make an environment with. On Debian: apt install python3-venv"; exit 1; }
	@$(PYTHON) -m venv --clear $(VENV)
