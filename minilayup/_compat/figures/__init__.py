"""Figures that only notebooks of earlier releases use."""
