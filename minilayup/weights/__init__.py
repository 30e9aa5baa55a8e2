"""A model's weights and gradients: their storage, replicas, hooks and copies."""
