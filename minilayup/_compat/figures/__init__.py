"""Figures that only notebooks of earlier releases use."""

# `course.figures` exports these figures and also defines their base class. Load it first: otherwise, importing one of
# them directly would make that package import a partially initialized module.
from ...course import figures  # noqa: F401
