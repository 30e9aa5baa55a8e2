"""One test file for each file of `minilayup.core`, to be read beside it.

The tests train a two-layer MLP from ``tests/support/core_cases.py``. Its layers are named "0" and "2".
"""
