# The environment of make test-minimum: the oldest supported PyTorch, which Kaggle has, with Colab's Python, kernel and
# widgets. As on those services, minilayup itself is not installed.
channels:
  - conda-forge
dependencies:
  - python =3.13
  - pytorch-cpu =2.10
  - torchvision =0.25
  - pip
  - pip:
      - ipywidgets==7.7.1
      - ipykernel==6.17.1
      - ipython==7.34.0
      - traitlets==5.7.1
      - jupyter_client==7.4.9
      - notebook==6.5.7
      - cloudpickle
      - markdown-it-py
      - matplotlib
      - scipy
      - tqdm
      - typer
      - hypothesis
      - nbclient
      - pytest
      - pytest-timeout
      - pytest-xdist
