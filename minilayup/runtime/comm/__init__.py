"""How workers reach one another: who may talk to whom, what a link costs, and what workers wait for."""
