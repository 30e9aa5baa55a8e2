"""The animated replay of training runs in the HTML report of ``minilayup race``."""

from .browser import Living


class Replay(Living):
    """An animation of three methods training to a target accuracy, with and without a straggler among four workers."""

    module = "replay"

    def page(self) -> str:
        """Return the figure as an HTML fragment that starts playing automatically."""
        autoplay = 'for (const play of document.querySelectorAll(".minilayup-living .play")) play.click();'
        return f'{super().page()}\n<script type="module">{autoplay}</script>'
