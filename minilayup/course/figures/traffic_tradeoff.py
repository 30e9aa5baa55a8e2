"""The figure of lesson 11: perplexity against communication volume."""

from ..resources import stored
from .browser import Living

CASES = {"gpt": 1, "cnn": 100, "cnn_early": 100}  # The factor from a stored score to perplexity or error in percent.


class TrafficTradeoff(Living):
    """The browser figure of lesson 11: each method's communication volume and model quality, from stored runs.

    Args:
        state: The initial control values, as the line of text under "Share these settings" in the figure.
    """

    placeholder = "Lesson 11: the perplexity of a small GPT against the megabytes that each training method sends."
    module = "traffic_tradeoff"

    def __init__(self, state: str = "") -> None:
        results = stored("lesson11")
        data = {
            case: [
                {
                    "method": method,
                    "megabytes": row["MB_mean"],
                    "averaged": {"mean": factor * row["mean"], "seeds": [factor * x for x in row["all"]]},
                    "worker": {"mean": factor * row["worker0"], "seeds": [factor * x for x in row["worker0_all"]]},
                }
                for method, row in results[case].items()
            ]
            for case, factor in CASES.items()
        }
        super().__init__(state, data)
