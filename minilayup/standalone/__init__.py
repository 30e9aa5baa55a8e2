"""LayUp, PD-ASGD and block-local learning as plain PyTorch scripts, which import nothing from minilayup."""
