# conda env create -f environment.yml && conda activate minilayup
#
# conda-forge has no PyTorch for this Python, so pip installs it, with the other dependencies of pyproject.toml.
# For development, run pip install -e ".[dev]" in the activated environment.
name: minilayup
channels:
  - conda-forge
dependencies:
  - python =3.15
  - pip
  - pip:
      - -e .[lab]
