# conda env create -f environment.yml && conda activate minilayup
#
# The runtime and "lab" dependencies of pyproject.toml. tests/project/test_environment.py checks that they match.
# For development, run pip install -e ".[dev]" in the activated environment.
# On a machine with an NVIDIA driver conda picks the CUDA build of pytorch; to override that, add the line - pytorch-gpu
# (or - pytorch-cpu).
name: minilayup
channels:
  - conda-forge
dependencies:
  - python >=3.10
  - pip
  - pytorch >=2.10
  - torchvision >=0.25
  - numpy >=1.26
  - matplotlib-base >=3.8
  - tqdm >=4.66
  - typer >=0.16
  - networkx >=3.2
  - scipy >=1.13
  - pyzmq >=25
  - cloudpickle >=3.1
  - markdown-it-py >=3
  - mdit-py-plugins >=0.4.2
  - nh3 >=0.2.18
  - pygments >=2.17
  - psutil >=5.9
  - packaging
  - jupyterlab >=4
  - ipywidgets >=7.7
  - ipykernel !=7.0.0,!=7.0.1
  - nbclient >=0.10
  - xlsxwriter >=3.2
  - pip:
      - -e .
