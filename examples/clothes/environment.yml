# PyTorch from PyPI comes with gigabytes of CUDA libraries. This file installs a small build for CPUs instead.
channels:
  - conda-forge
dependencies:
  - python=3.12
  - pytorch-cpu=2.13
  - pip
  - pip:
      - -r requirements.txt
