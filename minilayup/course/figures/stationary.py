"""The figure of lesson 13: the stationary distribution of SGD with stale gradients."""

from .browser import Living


class Stationary(Living):
    """The browser figure of lesson 13: the stationary distribution of SGD with stale gradients."""

    module = "stationary"
