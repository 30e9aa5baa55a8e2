"""Backward compatibility: the import paths and names of earlier releases.

`modules` and `names` list what has moved, and `importer` resolves those entries on demand. The other modules implement
features that only earlier releases used. Only the package's ``__init__``, a benchmark of the retired figures and the
site builder, which also publishes old notebooks, import this subpackage.
"""
