# Requires Python 3.15 or later. Each target installs what it needs into .venv.
#
#   make race PYTHON=python3.15     PYTHON is the interpreter that creates .venv
#   make test ARGS="-k hooks -x"    ARGS is passed to the command
#   make test-all SUBSET=1          SUBSET leaves out the exhaustive tests, as .ci/run does

PYTHON ?= python3
ARGS   ?=
SUBSET ?=

VENV     := .venv
PY       := $(VENV)/bin/python
METADATA := pyproject.toml minilayup/_version.py
PARALLEL := --numprocesses auto --maxprocesses 4 --dist worksteal
# A prefix that keeps a command's temporary files in memory.
IN_MEMORY := sh tests/support/in_memory.sh
# The pytest option that selects the tests with a marker. With SUBSET, it leaves out the exhaustive ones.
marked = -m "$(1)$(if $(SUBSET), and not exhaustive)"
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# The tests start many interpreters, each of which would otherwise compile the package again.
unexport PYTHONDONTWRITEBYTECODE

IS_TOO_OLD := import sys; print(sys.version_info < (3, 15))
# An environment records absolute paths. After the clone was moved or copied, it imports another package or none.
FIND_PACKAGE := import importlib.util as u, os; spec = u.find_spec("minilayup"); \
  print(bool(spec and spec.origin) and os.path.samefile(spec.origin, "minilayup/__init__.py"))
ifeq ($(shell $(PY) -I -c '$(IS_TOO_OLD)' 2>/dev/null),True)
  METADATA += reject-environment
else ifeq ($(shell $(PY) -I -c '$(FIND_PACKAGE)' 2>/dev/null),False)
  METADATA += relocate
endif

.PHONY: help race lab test test-all test-slow test-gpu test-browser test-grading test-hosts soak
.PHONY: lint figures site results bench clean environment reject-environment relocate
.NOTPARALLEL:

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' Makefile

race: $(VENV)/.run ## compare the methods with and without a straggler, and write a report
	@echo "Loading PyTorch ..."
	@$(PY) -m minilayup race $(ARGS)

lab: $(VENV)/.lab ## open your own copy of the lessons in JupyterLab (authors: ARGS=notebooks)
	@$(PY) -m minilayup lab $(ARGS)

test: $(VENV)/.dev ## run the quick test suite
	@$(IN_MEMORY) $(PY) -m pytest $(PARALLEL) -m "not (slow or browser or grading or hosts)" --ignore tests/gpu $(ARGS)

test-all: test-slow test-gpu test-browser test-grading test-hosts soak ## run everything that make test leaves out

test-slow: $(VENV)/.dev ## run the tests marked slow; those of the figures need Node.js 26
	@$(IN_MEMORY) $(PY) -m pytest $(PARALLEL) $(call marked,slow) --ignore tests/gpu $(ARGS)

test-gpu: $(VENV)/.dev ## test on two simulated GPUs; needs g++ (on real GPUs: pytest tests/gpu)
	@backend=$$($(PY) tests/pretend_gpu/build.py) && PYTHONPATH=$$backend \
	  $(IN_MEMORY) $(PY) -m pytest $(PARALLEL) $(if $(SUBSET),-m "not exhaustive") -rs tests/gpu $(ARGS)

test-browser: $(VENV)/.browser ## test the notebooks in JupyterLab; needs Chromium (Debian: apt install chromium)
	@$(PY) -m pytest --numprocesses 2 --dist loadgroup $(call marked,browser) -rs tests/course/browser $(ARGS)

test-grading: $(VENV)/.dev ## test the grader on submissions for every lesson; needs Linux (Debian: apt install bubblewrap)
	@$(PY) -m pytest $(PARALLEL) --maxprocesses 2 $(call marked,grading) -rs tests/course/grading tests/compat $(ARGS)

test-hosts: $(VENV)/.dev ## test torchrun on three hosts; needs Linux, root and ip (Debian: apt install iproute2)
	@$(PY) -m pytest $(call marked,hosts) -rs tests/trainer/torchrun $(ARGS)

soak: $(VENV)/.dev ## run each method and engine with each fault, and check for leaks
	@$(PY) tests/support/soak.py $(if $(SUBSET),--subset) $(ARGS)
	@PYTHONPATH="$$PWD/tests/support/startup" $(PY) tests/support/soak_ranks.py $(if $(SUBSET),--subset)

lint: $(VENV)/.dev ## check style, formatting and types
	$(PY) -m ruff check
	$(PY) -m ruff format --check
	$(PY) -m mypy

figures: $(VENV)/.lab ## update the lessons' images, quoted measurements and stored outputs (about 4 minutes)
	@$(PY) bench/diagrams.py
	@$(PY) bench/figures.py $(ARGS)

site: $(VENV)/.lab ## run the lessons and build them as interactive web pages in site/ (about 12 minutes)
	@$(PY) -m minilayup course site site --run $(ARGS)

results: $(VENV)/.lab ## repeat the measurements that the lessons quote (over an hour)
	@for lesson in bench/lessons/lesson_*.py; do $(PY) $$lesson || exit 1; done

bench: $(VENV)/.run ## run the benchmarks
	@$(PY) -m minilayup bench $(ARGS)

clean: ## remove build output and caches, but not .venv
	rm -rf build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -path ./$(VENV) -prune -o -type d -name __pycache__ -exec rm -rf {} +

# One stamp file per set of packages, written after a complete installation. Each set includes the previous ones.
$(VENV)/.run: $(METADATA)
	$(call install,.)
	@touch $(VENV)/.run

$(VENV)/.lab: $(METADATA)
	$(call install,.[lab])
	@touch $(VENV)/.run $(VENV)/.lab

$(VENV)/.dev: $(METADATA)
	$(call install,.[dev])
	@touch $(VENV)/.run $(VENV)/.lab $(VENV)/.dev

$(VENV)/.browser: $(METADATA)
	$(call install,.[browser])
	@touch $(VENV)/.run $(VENV)/.lab $(VENV)/.dev $(VENV)/.browser

# pip treats a partially installed package as installed. The file .unfinished marks an interrupted installation, so that
# the next call recreates the environment.
define install
	@$(is_complete) || $(MAKE) --no-print-directory environment
	@touch $(VENV)/.unfinished
	@echo "Installing minilayup and its dependencies into $(VENV). The first time takes minutes because PyTorch is large."
	@trap 'echo; echo "Interrupted. Run the same command to retry; completed downloads are cached."; exit 130' INT; \
	  { $(PY) -m pip install -e "$(1)"; echo "ended $$?"; } 2>&1 | tee $(VENV)/pip.log | $(show_progress) \
	  || { echo; cat $(VENV)/pip.log; echo "The installation failed. See the pip output above."; exit 1; }
	@rm $(VENV)/.unfinished
endef

# Condense pip's output to a dot per package and the downloads of 100 MB or more. The last input line has its exit code.
define show_progress
while read -r word rest; do case "$$word $$rest" in \
  "ended "*) exit $$rest ;; \
  "Collecting "*) printf . ;; \
  Downloading*\([0-9][0-9][0-9]*MB\)) file=$${rest##*/}; printf ' %s ' "$${file%%-*} ($${rest##*\(}" ;; \
  "Installing collected"*) printf '\nUnpacking the packages. This takes a minute or two.\n' ;; \
esac; done
endef

# pip's own file list is the last file written when an environment is created.
is_complete = [ ! -e $(VENV)/.unfinished ] \
  && $(PY) -c "import sys, importlib.metadata as m; sys.exit(not m.files('pip'))" 2>/dev/null

# Repair activate and commands such as torchrun. A new environment would lose the packages that the user has added.
relocate:
	@$(PY) -m venv --without-pip $$(grep -q 'site-packages = true' $(VENV)/pyvenv.cfg && echo --system-site-packages) $(VENV)
	@$(PY) -c "$$RELOCATE_COMMANDS"

# pip names the interpreter in a command's first line, or in a shell header like this one if the path has spaces.
define RELOCATE_COMMANDS
import os, pathlib, re, shlex, sys
header = os.fsencode(f"#!/bin/sh\n'''exec' {shlex.quote(sys.executable)} \"$$0\" \"$$@\"\n' '''\n")
for file in pathlib.Path(sys.executable).parent.iterdir():
    content = file.read_bytes() if file.is_file() and not file.is_symlink() else b""
    if old := re.match(rb"#!.*/bin/python.*\n|#!/bin/sh\n'''exec' .*\n' '''\n", content):
        file.write_bytes(header + content[old.end():])
endef
export RELOCATE_COMMANDS

environment:
	@[ "$$($(PYTHON) -c '$(IS_TOO_OLD)' 2>/dev/null)" = False ] \
	  || { echo "minilayup needs Python 3.15 or later, and '$(PYTHON)' is not. Select another interpreter: make race PYTHON=python3.15"; exit 1; }
	@$(PYTHON) -c "import venv, ensurepip" 2>/dev/null \
	  || { echo "'$(PYTHON)' has no venv module. On Debian or Ubuntu: apt install python3.15-venv"; exit 1; }
	@$(PYTHON) -m venv --clear $(VENV)

# Replacing the environment would lose the packages that the user has added.
reject-environment:
	@echo "minilayup needs Python 3.15 or later, but $(VENV) has $$($(PY) --version). Delete that folder, and run the command again."
	@exit 1
