"""Giving a function other objects to refer to, because a copy of a model must not call hooks that use the original."""

from collections.abc import Callable
from operator import is_
from types import CellType, FunctionType
from typing import Any

Replace = Callable[[Any], Any]  # Returns the object to use instead of its argument, or the argument itself.


def rebind_function(function: FunctionType, replace_variable: Replace, replace_defaults: Replace) -> FunctionType:
    """Return a function with other outer variables and default arguments, or the same one if none of them differs.

    Args:
        function: The function, which is not modified.
        replace_variable: Called with the value of each outer variable.
        replace_defaults: Called with the tuple of positional defaults and with the dict of keyword-only ones, if any.
    """
    old_cells = function.__closure__ or ()
    cells = tuple([_rebind_cell(cell, replace_variable) for cell in old_cells])
    defaults = function.__defaults__ and replace_defaults(function.__defaults__)
    keyword_defaults = function.__kwdefaults__ and replace_defaults(function.__kwdefaults__)
    has_same_defaults = defaults is function.__defaults__ and keyword_defaults is function.__kwdefaults__
    if has_same_defaults and all(map(is_, cells, old_cells)):
        return function
    return FunctionType(function.__code__, function.__globals__, function.__name__, defaults, cells, keyword_defaults)


def _rebind_cell(cell: CellType, replace: Replace) -> CellType:
    """Keep a cell whose value stays, so that both functions see later assignments to that variable."""
    try:
        value = cell.cell_contents
    except ValueError:  # The variable has no value yet.
        return cell
    new_value = replace(value)
    return cell if new_value is value else CellType(new_value)
