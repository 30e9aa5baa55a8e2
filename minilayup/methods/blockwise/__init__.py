"""Methods that split a model into sequential blocks or replace backpropagation: pipelines and local learning."""
