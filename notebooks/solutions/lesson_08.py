"""Reference solutions for lesson 08."""

# %% 08.1
# Worker 0 sends its value 6 with half of its push-sum weight (mass). Worker 1 then has a mass of 1.5 and the value
# (0.5 · 6 + 1 · 0) / 1.5 = 2. Half of that mass, 0.75, is lost. Push-sum conserves the weighted mean of what remains:
masses = [0.5, 0.75, 1.0]
values = [6, 2, 3]
answer_08_1 = sum(m * x for m, x in zip(masses, values)) / sum(masses)  # 7.5 / 2.25


# %% 08.2
# The reply was the weighted mean itself, so the sender overwrote any updates that it had made in the meantime. Reply
# with the difference instead, which can be added to the current x at any time. No worker then has to wait for a reply.
def receive(x, y, size_x, size_y):
    midpoint = (size_x * x + size_y * y) / (size_x + size_y)
    return midpoint, midpoint - x


def settle(x, reply):
    return x + reply


answer_08_2 = receive, settle

# %% 08.3
# A split that cuts few edges makes the spectral gap small, and thus the bound large. A ring falls into halves if you cut
# 2 edges. With edges to the opposite worker, 4 are still enough: keep two opposite quarters together. In this graph, a
# ring whose third edges lead 5 workers ahead and 5 back in turn, every split into halves cuts at least 6.
# nx.random_regular_graph(3, 16, seed=…) also passes for some seeds.
import networkx as nx

answer_08_3 = nx.moebius_kantor_graph()
