//! TorchFS volumes for Kubernetes.

fn main() {}
